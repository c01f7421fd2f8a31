"""Chooses the session (the connection to the servers) that each request uses.

A session that is merely slow stays in use. A session that has stopped responding is replaced.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TypeVar

from aioelect._util import clock
from aioelect._util.tasks import spawn
from aioelect.errors import StoreUnavailable
from aioelect.stores._cas.driver import Driver, Entry, Value

T = TypeVar("T")

Connect = Callable[[list[str]], Driver]
"""Returns a new driver, which tries the given addresses in their order."""

_MAX_SESSIONS = 3
_SPARE_LIFETIME = 30.0  # an additional session is closed after this many seconds without a reply
_STREAM_LIFETIME = 60.0  # streams are reopened regularly, because a dead connection looks the same as an idle one


class Session:
    """Wraps a driver, and tracks whether its server is responding."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.last_reply_at = clock.now()
        self.pending: list[tuple[float, float]] = []  # the start and the timeout of each operation
        self.streams: set[asyncio.Timeout] = set()
        self.timed_out = False

    async def read(self, key: str) -> Entry:
        """Return the current version of a key."""
        return await self._request(self.driver.read(key))

    async def write(self, entry: Entry, value: Value) -> Entry | None:
        """Write `value` and return the new version, or return None if the key has changed since `entry` was read."""
        return await self._request(self.driver.write(entry, value))

    async def read_locks(self) -> list[Entry]:
        """Return the entries of all held locks. The result may include other entries too."""
        return await self._request(self.driver.read_locks())

    def is_unresponsive(self) -> bool:
        """Return whether the server appears to have stopped responding.

        This is the case if a request has waited for a quarter of its timeout without any reply arriving on this
        session, or if a request has timed out and the session is still connecting.
        """
        if self.timed_out and self.driver.is_connecting:
            return True
        now = clock.now()
        return any(now - max(began, self.last_reply_at) > timeout / 4 for began, timeout in self.pending)

    async def _request(self, request: Awaitable[T]) -> T:
        reply = await request
        self.last_reply_at = clock.now()
        return reply


class Sessions:
    """The sessions of one store in one event loop. Another session is opened only if no existing one is responding.

    Args:
        server: the name of the server in error messages.
        addresses: the addresses of the servers. Each new session tries a different address first.
        connect: opens a session.
    """

    def __init__(self, server: str, addresses: Sequence[str], connect: Connect) -> None:
        self._server = server
        self._connect = connect
        self._addresses = deque(addresses)
        self._usable: list[Session] = []  # the session that most recently completed an operation comes first
        self._open: set[Session] = set()  # also includes the sessions that are out of use but not closed yet

    @asynccontextmanager
    async def use(self, timeout: float) -> AsyncIterator[Session]:
        """Provide a session for one operation, with a timeout for the whole block."""
        session, began = self._choose(), clock.now()
        was_connecting = session.driver.is_connecting
        session.pending.append((began, timeout))
        try:
            async with asyncio.timeout(timeout):
                yield session
        except TimeoutError:
            session.timed_out = True
            if session.is_unresponsive() and not was_connecting:
                self._retire(session)
            message = f"{self._server} didn't respond within {timeout:.3g} s"
            raise StoreUnavailable(message, reason="timeout") from None
        else:
            self._usable.sort(key=lambda other: other is not session)
        finally:
            session.pending.remove((began, timeout))
            self._close_if_unused(session)

    async def follow(self, on_open: Callable[[], None], on_change: Callable[[Entry], None]) -> None:
        """Call `on_change` for each change. Return after a minute, or earlier if the session is taken out of use."""
        session = self._choose()
        with suppress(TimeoutError):
            async with asyncio.timeout(_STREAM_LIFETIME) as stream:
                session.streams.add(stream)
                try:
                    await session.driver.follow(on_open, on_change)
                finally:
                    session.streams.remove(stream)

    async def aclose(self) -> None:
        """Close all sessions."""
        self._usable.clear()
        await asyncio.gather(*map(self._close, self._open))

    def _choose(self) -> Session:
        for position, session in enumerate(self._usable.copy()):
            is_unneeded = position > 0 and clock.now() - session.last_reply_at > _SPARE_LIFETIME
            if session.driver.is_broken or (is_unneeded and not session.pending):
                self._retire(session)
                self._close_if_unused(session)
        for session in self._usable:
            # With a single address, another session would only repeat the same slow login.
            if not session.is_unresponsive() or (session.driver.is_connecting and len(self._addresses) <= 1):
                return session
        if len(self._usable) < _MAX_SESSIONS:
            self._usable.append(Session(self._connect(list(self._addresses))))
            self._addresses.rotate(-1)
            self._open.add(self._usable[-1])
        return self._usable[-1]

    def _retire(self, session: Session) -> None:
        """Take a session out of use, and end its streams of changes. Its pending requests may still complete."""
        if session in self._usable:
            self._usable.remove(session)
        for stream in session.streams:
            if not stream.expired():
                stream.reschedule(0)

    def _close_if_unused(self, session: Session) -> None:
        if session in self._open and session not in self._usable and not session.pending:
            spawn(self._close(session))

    async def _close(self, session: Session) -> None:
        await session.driver.aclose()
        self._open.discard(session)
