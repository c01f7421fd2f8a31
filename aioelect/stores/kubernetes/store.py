"""`KubernetesStore`: each lock and each record is a Lease object."""

import re
from collections.abc import Callable

from lightkube import AsyncClient

from aioelect._util import validation
from aioelect.stores._cas.store import CasStore
from aioelect.stores.kubernetes.driver import KubernetesDriver
from aioelect.stores.kubernetes.lease import lease_name


class KubernetesStore(CasStore):
    """Locks on Kubernetes Leases, by the rules of client-go's `leaderelection`, with which it can share a Lease.

    It suits a few long-lived names: each name leaves a Lease behind, and each renewal is a write to the cluster's etcd.
    The account needs the verbs get, create, update and watch on Leases, and list for listing the locks. The ttl must be
    at least 1 s.

    Args:
        client: a function that returns a new `lightkube.AsyncClient`. The store calls it for each event loop and when
            a client stops answering, and closes what it gets. Alternatively, a client of yours, which the store uses as
            it is and never closes. The default uses the pod's service account, KUBECONFIG or ~/.kube/config.
        namespace: where the Leases are. Default: the namespace of the pod, or of the kubeconfig's context.

    Raises:
        ConfigurationError: If an argument is invalid. Missing credentials raise `StoreRejected` at the first request.

    Examples:
        >>> from aioelect.stores import KubernetesStore
        >>> elector = Elector(KubernetesStore(), "scheduler")
    """

    def __init__(
        self, client: AsyncClient | Callable[[], AsyncClient] = AsyncClient, *, namespace: str | None = None
    ) -> None:
        if not (isinstance(client, AsyncClient) or callable(client)):
            raise validation.invalid_argument(
                "client", type(client), "a lightkube.AsyncClient, or lambda: AsyncClient(config)"
            )
        if namespace is not None and not re.fullmatch("[-a-z0-9]{1,63}", validation.text("namespace", namespace)):
            raise validation.invalid_argument(
                "namespace", namespace, "at most 63 lowercase letters, digits and hyphens"
            )
        super().__init__("Kubernetes", (), lambda _: KubernetesDriver(client, namespace), lease_name)

    def check_ttl(self, ttl: float) -> None:
        if ttl < 1:
            raise validation.invalid_argument("ttl", ttl, "at least 1 s, since a Kubernetes Lease counts whole seconds")
