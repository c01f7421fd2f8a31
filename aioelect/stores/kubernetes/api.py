"""Requests for Leases, and what their errors mean."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from http import HTTPStatus

import httpx2
from lightkube import ApiError, AsyncClient, ConfigError
from lightkube.resources import coordination_v1

from aioelect.errors import StoreError, StoreRejected, StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.kubernetes.lease import Lease

_PASSING = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.GONE, HTTPStatus.TOO_MANY_REQUESTS}


@asynccontextmanager
async def within(timeout: float) -> AsyncIterator[None]:
    """Put one timeout on all requests of a block."""
    try:
        async with asyncio.timeout(timeout):
            yield
    except TimeoutError:
        raise StoreUnavailable(f"Kubernetes didn't answer within {timeout:.3g} s", reason="timeout") from None


class Api:
    """The Leases of one namespace."""

    def __init__(self, make_client: Callable[[], AsyncClient], namespace: str | None) -> None:
        self._make_client = make_client
        self._namespace = namespace
        self._clients = PerLoop(self._configure, AsyncClient.aclose, idle=60)  # a new one may have to log in again

    async def read(self, name: str) -> Lease:
        """Return the current version of a Lease, which may be `missing`."""
        with self._client("get") as client:
            try:
                return Lease(await client.get(coordination_v1.Lease, name, namespace=self._namespace))
            except ApiError as error:
                if error.status.reason == "NotFound":
                    return Lease.missing(name, self._namespace)
                raise

    async def write(self, lease: Lease) -> Lease | None:
        """Compare and set. Return the new version, or None if the Lease has changed since it was read."""
        with self._client("update" if lease.exists else "create") as client:
            try:
                if lease.exists:
                    return Lease(await client.replace(lease.resource))
                return Lease(await client.create(lease.resource))
            except ApiError as error:
                if error.status.code == HTTPStatus.CONFLICT:
                    return None
                raise

    async def read_all(self) -> list[Lease]:
        """Return all Leases."""
        with self._client("list") as client:
            return [Lease(resource) async for resource in client.list(coordination_v1.Lease, namespace=self._namespace)]

    async def follow(self, on_change: Callable[[Lease], None]) -> None:
        """Report all Leases, and then each change, until there is an error."""
        with self._client("watch") as client:
            async for change, resource in client.watch(coordination_v1.Lease, namespace=self._namespace):
                lease = Lease(resource)
                on_change(Lease.missing(lease.name, self._namespace) if change == "DELETED" else lease)

    async def aclose(self) -> None:
        """Close the client of the running event loop."""
        await self._clients.aclose()

    def _configure(self) -> AsyncClient:
        try:
            return self._make_client()
        except Exception as error:  # noqa: BLE001 - a parser's message may quote a token
            detail = error if isinstance(error, (ConfigError, OSError)) else type(error).__name__
            message = f"can't configure a Kubernetes client ({detail}): run in a pod, or set KUBECONFIG to a valid file"
            raise StoreRejected(message, reason="configuration") from None

    @contextmanager
    def _client(self, verb: str) -> Iterator[AsyncClient]:
        with self._clients.use() as client:
            try:
                yield client
            except Exception as error:  # noqa: BLE001 - lightkube lets the errors of all its dependencies through
                raise _translate(error, verb, self._namespace or client.namespace) from None


def _translate(error: Exception, verb: str, namespace: str) -> StoreError:
    failed = f"can't {verb} Leases in the Kubernetes namespace {namespace!r}"
    match error:
        case ApiError():
            return _from_status(error.status.code or 500, f"{failed} ({error.status.code}: {error!s:.400})", verb)
        case httpx2.HTTPStatusError():
            return _from_status(error.response.status_code, f"{failed} ({error.response.status_code})", verb)
        case ConfigError() | FileNotFoundError():
            return StoreRejected(f"{failed} ({error}): check the user in your kubeconfig", reason="authentication")
        case httpx2.TimeoutException():
            return StoreUnavailable(f"{failed}: no answer", reason="timeout")
        case httpx2.ConnectError() if "CERTIFICATE_VERIFY_FAILED" in str(error):
            return StoreRejected(f"{failed} ({error}): check the cluster's certificate-authority", reason="tls")
        case _:  # the text may quote a header
            return StoreUnavailable(f"{failed}: {type(error).__name__}", reason="connection")


def _from_status(status: int, failed: str, verb: str) -> StoreError:
    if status in _PASSING or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return StoreUnavailable(failed, reason="busy")
    if status == HTTPStatus.UNAUTHORIZED:
        return StoreRejected(f"{failed}: check the token or client certificate", reason="authentication")
    if status == HTTPStatus.FORBIDDEN:
        advice = f"the account needs a Role with the verb {verb!r} on leases in coordination.k8s.io"
        return StoreRejected(f"{failed}: {advice}", reason="permission")
    return StoreRejected(failed)
