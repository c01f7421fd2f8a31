"""The connections to one Redis node: one in use, one warm spare, and old ones that are about to close.

Thanks to the spare, a retry after a hung call needs no new handshake. A connection that opens slowly is kept when the
call that waited for it times out. Otherwise a handshake that takes longer than a call's limit could never succeed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from aioelect._stores.failure import STORE_CLOSED, Failure, timed_out

from .connection import CLOSED, CONNECTING, OPEN, SUSPECT, Connection, RawConnection
from .errors import ErrorReply
from .wire import NATIVE, NOBODY, Request, packed

# After this many seconds without an answer, a new attempt to connect is more likely to succeed than the old one.
_FRESH = 1.0

# Seconds between two attempts to open a spare, so that a spare that keeps failing costs no handshake per call.
_SPARE_PAUSE = 1.0


class Connections:
    """Our own connections to one node, in one event loop."""

    def __init__(self, make: Callable[[], RawConnection], on_silence: Callable[[], object] = lambda: None) -> None:
        self._make = make
        self._on_silence = on_silence  # called when a connection becomes SUSPECT
        self._loop = asyncio.get_running_loop()
        self._all: list[Connection] = []  # oldest first; closed ones are removed
        self._waiters: set[asyncio.Future[None]] = set()
        self._works = False  # the node has answered before, so a spare is worthwhile
        self._next_spare = 0.0
        self._closed = False
        self._ready: Connection | None = None

    def ready(self, _name: bytes, /) -> Connection | None:
        """Return the connection if it can take a request at once. If None, call `exchange`, which prepares one."""
        return self._ready

    async def exchange(self, key: bytes, request: Request, deadline: float, /) -> list[object]:
        """Send commands over a working connection, and return the replies by `deadline` (`time.monotonic`)."""
        connection = self._ready
        if connection is None:
            connection = await self.opened(deadline)
            self._keep_spare()
            if connection.native is None and key:
                self._try_native(connection, key, deadline)
            self._choose()
        replies: list[object] = await connection.call(b"".join(request), len(request), deadline)
        return replies

    def _choose(self) -> None:
        first = self._open()
        self._ready = first if first is not None and first.native is not None else None

    def _forget_ready(self) -> None:
        self._ready = None  # so the next call goes through `exchange`, which opens what is missing

    def _try_native(self, connection: Connection, key: bytes, deadline: float) -> None:
        """Find out which compare-and-delete command the server has, by trying each with a value that no claim has.

        Version numbers are not reliable, and change in a rolling upgrade. So this is done for each new connection.
        """

        def learn(asked: asyncio.Future[list[object]]) -> None:
            if asked.cancelled() or asked.exception():
                return
            for name, reply in zip(NATIVE, asked.result(), strict=False):
                if isinstance(reply, int):
                    connection.native = name
                elif isinstance(reply, ErrorReply) and reply.code in ("MOVED", "ASK"):
                    connection.native = self._ready = None  # another node serves the key

        connection.native = b""  # none known yet
        # On a key that doesn't exist: another program's value of another type would be an error.
        questions = packed(*(form(key + b":nobody", NOBODY) for form in NATIVE.values()))
        connection.call(b"".join(questions), len(questions), deadline).add_done_callback(learn)

    def _open(self) -> Connection | None:
        return next((connection for connection in self._all if connection.state is OPEN), None)

    async def opened(self, deadline: float) -> Connection:
        """Return an open connection, and open one if there is none."""
        start = monotonic()
        while True:
            if self._closed:
                raise STORE_CLOSED.error()
            if connection := self._open():
                return connection
            if not any(connection.state is CONNECTING and not connection.slow for connection in self._all):
                self._dial()
            await self._wait_for_change(deadline, deadline - start)

    def drop(self, _key: bytes, /) -> None:
        """Retire all connections, so that the next call looks up the address again. Calls in flight go on."""
        for connection in tuple(self._all):
            connection.retire()

    async def aclose(self) -> None:
        """Close all connections."""
        self._closed = True
        connections = tuple(self._all)
        await asyncio.gather(*(connection.wait_closed() for connection in connections))
        self._wake(None)

    def abandon(self) -> None:
        """Drop everything without any warnings, since the event loop will never run again."""
        for connection in self._all:
            connection.abandon()

    def _dial(self) -> None:
        # At most two attempts at a time. The first may take its time. The second is replaced every _FRESH seconds: the
        # kernel repeats a lost SYN at ever longer intervals.
        connecting = [connection for connection in self._all if connection.state is CONNECTING]
        if len(connecting) == 2 and monotonic() - connecting[1].born >= _FRESH:
            connecting.pop().close()
        if len(connecting) < 2:
            self._all.append(Connection(self._make(), self._on_change))

    def _keep_spare(self) -> None:
        good = [connection for connection in self._all if connection.state in (OPEN, CONNECTING)]
        if len(good) == 1 and self._works and not self._closed and monotonic() >= self._next_spare:
            self._dial()

    def _on_change(self, connection: Connection) -> None:
        self._works = self._works or connection.answered
        if connection.state is CLOSED:
            self._on_closed(connection)
            self._forget_ready()
            return
        if connection.state is OPEN:
            self._wake(None)
            self._keep_spare()
        elif connection.state is SUSPECT:
            self._on_silence()
        self._choose()

    def _on_closed(self, connection: Connection) -> None:
        self._all.remove(connection)
        failure = connection.failure
        if failure is None:
            self._wake(None)  # it was retired: the waiters look for another one
            return
        if failure.reason == "readonly":
            self.drop(b"")
        if not connection.answered:
            self._next_spare = monotonic() + _SPARE_PAUSE
            self._loop.call_later(_SPARE_PAUSE, self._forget_ready)
        if failure.rejected or not any(other.state is CONNECTING for other in self._all):
            self._wake(failure)

    def _wake(self, failure: Failure | None) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None) if failure is None else waiter.set_exception(failure.error())

    async def _wait_for_change(self, deadline: float, limit: float) -> None:
        waiter: asyncio.Future[None] = self._loop.create_future()
        timer = self._loop.call_later(deadline - monotonic(), self._give_up, waiter, limit)
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiters.discard(waiter)

    def _give_up(self, waiter: asyncio.Future[None], limit: float) -> None:
        if waiter.done():
            return
        for connection in self._all:
            connection.slow = True
        waiter.set_exception(timed_out(limit, "no connection").error())
