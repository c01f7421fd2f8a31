"""`KubernetesStore`: each lock and each record is a Lease, and each write is a compare-and-set."""

import asyncio
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from weakref import WeakValueDictionary

from lightkube import AsyncClient

from aioelect._core import timing
from aioelect._core.store import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock, validation
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.kubernetes.api import Api
from aioelect.stores.kubernetes.expiry import Expiry
from aioelect.stores.kubernetes.lease import holder_identity, lease_name
from aioelect.stores.kubernetes.tenure import Tenure
from aioelect.stores.kubernetes.watch import Watch

_HEAD_START = 0.1  # enough for a waiter to hear of a release, read the Lease and write it


class KubernetesStore:
    """Locks on Kubernetes Leases, by the rules of client-go's `leaderelection`, with which it can share a Lease.

    It suits a few long-lived names: each name leaves a Lease behind, and each renewal is a write to the cluster's etcd.
    The account needs the verbs get, create, update and watch on Leases. The ttl must be at least 1 s.

    Args:
        client: a function that returns a new `lightkube.AsyncClient`. The store calls it for each event loop and after
            each timeout, and closes what it gets. Or a client of yours, which the store uses as it is and never closes.
            The default uses the pod's service account, KUBECONFIG or ~/.kube/config.
        namespace: where the Leases are. Default: that of the pod, or of the kubeconfig's context.

    Raises:
        ConfigurationError: an argument is refused. Missing credentials raise `StoreRejected` at the first request.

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
        self._api = Api(client, namespace)
        self._expiry = Expiry()
        self._watches = PerLoop(lambda: Watch(self._api, self._expiry), Watch.aclose)
        self._tenures: dict[Claim, Tenure] = {}
        self._turns: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()
        self._others_first_until: dict[str, float] = {}

    def check_ttl(self, ttl: float) -> None:
        """See `LimitedStore`."""
        if ttl < 1:
            raise validation.invalid_argument("ttl", ttl, "at least 1 s, since a Kubernetes Lease counts whole seconds")

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        async with self._api.within(timeout), self._turn(claim):
            if queue and (until := self._others_first_until.get(claim.name)):
                await asyncio.sleep(until - clock.now())
            while True:
                lease = await self._api.read(lease_name(claim.name))
                remaining = self._expiry.observe(lease)
                if remaining and lease.holder != holder_identity(claim):
                    self._tenures.pop(claim, None)  # no earlier write of this claim can succeed now
                    return Held(remaining, lease.describe(remaining).identity, lease.seems_abandoned())
                tenure = self._tenures[claim] = Tenure(self._api, claim, lease)
                if await tenure.take():
                    return Granted(tenure.token)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        tenure = self._tenures.get(claim)
        async with self._api.within(timeout):
            return tenure is not None and await tenure.extend(claim.ttl)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`."""
        tenure = self._tenures.get(claim)
        if tenure is None:
            return False
        try:
            async with self._api.within(timeout), self._turn(claim):
                held = await (tenure.extend(keep) if keep else tenure.free())
        except BaseException:  # keep it for as long as the caller may try again
            asyncio.get_running_loop().call_later(timing.RELEASE_TIMEOUT, self._tenures.pop, claim, None)
            raise
        self._tenures.pop(claim, None)
        if held and not again:
            self._let_others_go_first(claim.name)
        return held

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`. A dead holder is reported until this store has seen its Lease unchanged for its duration."""
        async with self._api.within(timeout):
            lease = await self._api.read(lease_name(name))
        remaining = self._expiry.observe(lease)
        return lease.describe(remaining) if remaining else None

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._watch(lease_name(name), hint)

    async def aclose(self) -> None:
        """See `Store`."""
        await self._watches.aclose()
        await self._api.aclose()

    async def names(self, *, timeout: float) -> Sequence[str]:
        """See `ListingStore`. This needs the verb list."""
        async with self._api.within(timeout):
            return [lease.lock_name for lease in await self._api.read_all() if self._expiry.observe(lease)]

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        """See `RecordStore`."""
        async with self._api.within(timeout):
            return (await self._api.read(lease_name(name, "record"))).record

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        """See `RecordStore`."""
        async with self._api.within(timeout):
            while (lease := await self._api.read(lease_name(name, "record"))).record == expected:
                if await self._api.write(lease.with_record(value)):
                    return True
            return False

    def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
        """See `RecordStore`."""
        return self._watch(lease_name(name, "record"), hint)

    @contextmanager
    def _watch(self, name: str, hint: Hint) -> Iterator[None]:
        with self._watches.use() as watch, watch.subscribe(name, hint):
            yield

    def _turn(self, claim: Claim) -> asyncio.Lock:
        """Keeps the next task's acquisition from overtaking a release on another connection."""
        return self._turns.setdefault((claim.name, claim.waiter), asyncio.Lock())

    def _let_others_go_first(self, name: str) -> None:
        """A Lease has no queue, and without this a busy process would win every race."""
        now = clock.now()
        pending = {other: until for other, until in self._others_first_until.items() if until > now}
        self._others_first_until = pending | {name: now + _HEAD_START}
