"""Requests for Leases, and what their errors mean."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import httpx2
from lightkube import ApiError, AsyncClient, ConfigError
from lightkube.resources import coordination_v1

from aioelect._util.tasks import spawn
from aioelect.errors import StoreError, StoreRejected, StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.kubernetes.lease import Lease

_PASSING = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.GONE, HTTPStatus.TOO_MANY_REQUESTS}
_LOGIN_TIMEOUT = 60.0


class _Session:
    """A client and its login. An exec plugin may be slower than any request's timeout, so it runs in a task."""

    def __init__(self, source: AsyncClient | Callable[[], AsyncClient], namespace: str | None) -> None:
        self.client = source if isinstance(source, AsyncClient) else source()
        self._borrowed = self.client is source
        user = self.client.config.user
        self.login = spawn(self._log_in(namespace)) if user and user.exec else None  # None once it is over

    async def aclose(self) -> None:
        if self.login:
            self.login.cancel()
            await asyncio.wait({self.login})
        if not self._borrowed:
            await self.client.aclose()

    async def _log_in(self, namespace: str | None) -> None:
        # Any request makes lightkube run the plugin and keep the token. The next one will report what is wrong.
        with suppress(Exception):
            async with asyncio.timeout(_LOGIN_TIMEOUT):
                await self.client.get(coordination_v1.Lease, "aioelect-login", namespace=namespace)
        self.login = None


class Api:
    """The Leases of one namespace."""

    def __init__(self, source: AsyncClient | Callable[[], AsyncClient], namespace: str | None) -> None:
        self._source = source
        self._namespace = namespace
        self._sessions = PerLoop(self._configure, _Session.aclose, idle=60)  # a new one may have to log in again

    @asynccontextmanager
    async def within(self, timeout: float) -> AsyncIterator[None]:
        """Put one timeout on all requests of a block."""
        with self._sessions.use() as session:
            logging_in = session.login is not None
            try:
                async with asyncio.timeout(timeout):
                    yield
            except TimeoutError:
                if not logging_in:  # its other connections may be dead too, or its token may have expired
                    self._sessions.retire(session)
                who = "Kubernetes or its exec plugin" if logging_in else "Kubernetes"
                raise StoreUnavailable(f"{who} didn't answer within {timeout:.3g} s", reason="timeout") from None

    async def read(self, name: str) -> Lease:
        """Return the current version of a Lease, which may be `missing`."""
        async with self._client("get") as client:
            try:
                return Lease(await client.get(coordination_v1.Lease, name, namespace=self._namespace))
            except ApiError as error:
                if error.status.reason == "NotFound":
                    return Lease.missing(name, self._namespace)
                raise

    async def write(self, lease: Lease) -> Lease | None:
        """Compare and set. Return the new version, or None if the Lease has changed since it was read."""
        async with self._client("update" if lease.exists else "create") as client:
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
        async with self._client("list") as client:
            return [Lease(resource) async for resource in client.list(coordination_v1.Lease, namespace=self._namespace)]

    async def follow(self, on_change: Callable[[Lease], None]) -> None:
        """Report all Leases, and then each change, until there is an error."""
        async with self._client("watch") as client:
            async for change, resource in client.watch(coordination_v1.Lease, namespace=self._namespace):
                lease = Lease(resource)
                on_change(Lease.missing(lease.name, self._namespace) if change == "DELETED" else lease)

    async def aclose(self) -> None:
        """Close the client of the running event loop."""
        await self._sessions.aclose()

    def _configure(self) -> _Session:
        try:
            return _Session(self._source, self._namespace)
        except Exception as error:  # noqa: BLE001 - a parser's message may quote a token
            detail = error if isinstance(error, (ConfigError, OSError)) else type(error).__name__
            message = f"can't configure a Kubernetes client ({detail}): run in a pod, or set KUBECONFIG to a valid file"
            raise StoreRejected(message, reason="configuration") from None

    @asynccontextmanager
    async def _client(self, verb: str) -> AsyncIterator[AsyncClient]:
        with self._sessions.use() as session:
            if session.login:
                await asyncio.wait({session.login})
            try:
                yield session.client
            except Exception as error:  # noqa: BLE001 - lightkube lets the errors of all its dependencies through
                if isinstance(error, httpx2.TimeoutException):
                    self._sessions.retire(session)
                raise _translate(error, verb, self._namespace or session.client.namespace) from None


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
