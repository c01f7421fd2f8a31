"""Chooses the server for each request to etcd, ZooKeeper, Consul or Kubernetes.

A server that is merely slow stays in use. If it fails or falls silent, requests go to the next address.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from functools import partial
from typing import Generic, Protocol, TypeVar

from aioelect._core import timing
from aioelect._util import clock
from aioelect._util.tasks import spawn
from aioelect.errors import StoreError, StoreUnavailable

_SPARE_LIFETIME = 30.0  # a session that is not the first choice is closed after this many seconds without a request
_LONGEST_QUEUE = 1.0  # a request that has queued for this many seconds may go to another server
_STREAM_LIFETIME = 60.0  # streams are reopened regularly, because a dead connection looks the same as an idle one


class Client(Protocol):
    """The connections to one address, in one event loop. A request that fails raises `StoreError`."""

    @property
    def is_connecting(self) -> bool:
        """Whether the client still waits for the server's handshake. If so, a timeout may not replace it."""

    @property
    def is_logging_in(self) -> bool:
        """Whether the client is still fetching its credentials. If so, no other client is tried meanwhile."""

    @property
    def is_broken(self) -> bool:
        """Whether the client has failed for good, so that new requests need a new client."""

    async def aclose(self) -> None:
        """Close the connections. This must be idempotent, and return promptly even if the server doesn't respond."""


C = TypeVar("C", bound=Client)
T = TypeVar("T")


class Deadline:
    """The time limit that all requests of one operation share.

    Attributes:
        patience: the seconds without a reply after which a server counts as silent.
    """

    def __init__(self, timeout: float) -> None:
        self.timeout = timeout
        self.patience = timeout / 4
        self._at = clock.now() + timeout

    def remaining(self) -> float:
        """Return the seconds that are left. The result is negative once the deadline has passed."""
        return self._at - clock.now()

    def include(self, other: "Deadline") -> None:
        """Serve another operation too: wait until the later deadline, but fail over in time for the shorter timeout."""
        self._at = max(self._at, clock.now() + other.remaining())
        self.timeout = max(self.timeout, other.timeout)
        self.patience = min(self.patience, other.patience)

    def error(self, server: str) -> StoreUnavailable:
        """Return the error to raise when the deadline has passed."""
        return StoreUnavailable(f"{server} didn't respond within {self.timeout:.3g} s", reason="timeout")


class _Session(Generic[C]):
    """The client for one address, which is created on first use, and its requests.

    A request that has been sent keeps running for a while after its caller has given up. Cancelling it would close its
    connection, and the next request would open a new one, so a server that pauses would be flooded with connections.

    Attributes:
        callers: the number of requests that a caller is still waiting for.
    """

    def __init__(self, address: str, connect: Callable[[str], C], concurrency: int) -> None:
        self.address = address
        self.client: C | None = None
        self.callers = 0
        self.opened_at = self.used_at = clock.now()
        self._connect = connect
        self._slots = asyncio.Semaphore(concurrency)
        self._stream: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[object]] = set()
        self._queued: dict[asyncio.Task[object], float] = {}  # when each request is overdue, oldest first
        self._sent: dict[asyncio.Task[object], tuple[str, float, float]] = {}  # the kind, start time and patience
        self._replied_at: dict[str, float] = {}  # by kind

    def send(self, send: Callable[[C], Awaitable[T]], kind: str, deadline: Deadline) -> asyncio.Task[T]:
        """Start a request."""

        async def run(client: C) -> T:
            async with self._slots:
                del self._queued[task]
                self._sent[task] = kind, clock.now(), deadline.patience
                reply = await send(client)
            self._replied_at[kind] = clock.now()
            return reply

        task = self._start(run)
        self._queued[task] = clock.now() + min(deadline.patience, _LONGEST_QUEUE)
        limit = asyncio.get_running_loop().call_later(deadline.remaining() + timing.MAX_TIMEOUT, task.cancel)
        task.add_done_callback(lambda _: limit.cancel())
        self.callers += 1
        return task

    def start_stream(self, listen: Callable[[C], Coroutine[object, None, None]]) -> asyncio.Task[None]:
        """Start reading a stream, which doesn't count as a request."""
        self._stream = self._start(listen)
        return self._stream

    def end_stream(self) -> None:
        """Cancel the stream, if there is one."""
        if self._stream:
            self._stream.cancel()

    def is_queued(self, task: asyncio.Task[object]) -> bool:
        """Return whether a request has not been sent yet, because too many are in flight."""
        return task in self._queued

    def is_ignored(self, task: asyncio.Task[object]) -> bool:
        """Return whether a request was sent, and no reply of its kind has arrived for a quarter of its timeout."""
        if task not in self._sent or (self.client and self.client.is_logging_in):
            return False
        kind, began, patience = self._sent[task]
        return clock.now() - max(began, self._replied_at.get(kind, began)) >= patience

    def is_silent(self) -> bool:
        """Return whether any request is ignored, or has queued for too long.

        The queue counts because one working connection could otherwise hide many dead ones.
        """
        if self.client and self.client.is_logging_in:
            return False
        return clock.now() >= next(iter(self._queued.values()), math.inf) or any(map(self.is_ignored, self._sent))

    def has_replied_within(self, seconds: float) -> bool:
        """Return whether any reply has arrived in the last `seconds`."""
        return any(clock.now() - replied_at < seconds for replied_at in self._replied_at.values())

    def is_working(self) -> bool:
        """Return whether the server has replied before, and is not silent now."""
        return bool(self._replied_at) and not self.is_silent()

    async def aclose(self) -> None:
        """Cancel the requests and the stream, and close the client."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self.client:
            await self.client.aclose()

    def _start(self, run: Callable[[C], Coroutine[object, None, T]]) -> asyncio.Task[T]:
        if self.client is None:
            self.client = self._connect(self.address)
            self.opened_at = clock.now()
        self.used_at = clock.now()
        task = spawn(run(self.client))
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        self._queued.pop(task, None)
        self._sent.pop(task, None)
        if not task.cancelled():
            task.exception()  # asyncio would log the error of a request that nobody waits for


class Failover(Generic[C]):
    """Sends the requests of one store in one event loop. It uses the same server for as long as that server responds.

    Args:
        server: the name of the server in error messages.
        addresses: the addresses of the servers, in the order in which to try them.
        connect: returns a new client for an address.
        concurrency: the maximum number of requests in flight on one client. With HTTP, each needs its own connection.
    """

    def __init__(self, server: str, addresses: Sequence[str], connect: Callable[[str], C], concurrency: int) -> None:
        self._server = server
        self._new_session: Callable[[str], _Session[C]] = partial(_Session, connect=connect, concurrency=concurrency)
        self._has_one_address = len(set(addresses)) == 1
        # A single address gets a spare session, because its connections may be dead while the server is healthy.
        listed = [addresses[0]] * 2 if self._has_one_address else addresses
        self._sessions = deque(map(self._new_session, listed))  # the best choice comes first
        self._retired: set[_Session[C]] = set()

    async def request(
        self, send: Callable[[C], Awaitable[T]], deadline: Deadline, *, once: bool = False, kind: str = ""
    ) -> T:
        """Send a request, and return the first reply from any server.

        A silent server may be dead or only slow, so its request stays open while the other addresses are tried.

        Args:
            send: sends the request with the given client.
            deadline: when to raise `StoreUnavailable`.
            once: send the request to only one server, because repeating it could change its result.
            kind: a server is silent if it ignores requests of one kind, even if it responds to those of other kinds.
        """
        pending: dict[asyncio.Task[T], _Session[C]] = {}
        tried: set[str] = set()
        error: StoreError = deadline.error(self._server)
        try_next = True
        try:
            while deadline.remaining() > 0:
                session = self._choose(exclude=tried) if try_next else None
                if session:
                    tried.add(session.address)
                    pending[session.send(send, kind, deadline)] = session
                if not pending:
                    raise error
                interval = min(deadline.patience / 2, deadline.remaining())
                done, _ = await asyncio.wait(pending, timeout=interval, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    self._withdraw_stuck(pending)
                    # A server that responds to other requests is only busy, and a second request would add to the load.
                    is_ignored = all(session.is_ignored(task) for task, session in pending.items())
                    try_next = not pending or (is_ignored and not once)
                    tried = {session.address for session in pending.values()}  # the others may have recovered by now
                    continue
                task = done.pop()
                session = pending.pop(task)
                self._stop_waiting(session, task)
                if not (failure := self._failure_of(task)):
                    self._prefer(session)
                    return task.result()
                self._on_failure(session)
                error = failure
                try_next = not once
            for session in pending.values():
                self._on_timeout(session, deadline.timeout)
            raise deadline.error(self._server)
        finally:
            for task, session in pending.items():
                self._stop_waiting(session, task)

    async def follow(self, listen: Callable[[C], Coroutine[object, None, None]]) -> None:
        """Run `listen`, which reads a stream. Return after a minute, or as soon as its server is taken out of use."""
        if session := self._choose():
            stream = session.start_stream(listen)
            try:
                await asyncio.wait({stream}, timeout=_STREAM_LIFETIME)
            finally:
                stream.cancel()
            if stream.done() and not stream.cancelled():
                if self._failure_of(stream):
                    self._on_failure(session)
                stream.result()

    async def aclose(self) -> None:
        """Close all connections. The requests in flight raise `StoreUnavailable`."""
        self._retired.update(self._sessions)
        self._sessions.clear()
        await asyncio.gather(*map(self._close, self._retired))

    def _choose(self, exclude: Collection[str] = ()) -> _Session[C] | None:
        for position, session in enumerate(self._sessions.copy()):
            is_unneeded = position > 0 and clock.now() - session.used_at > _SPARE_LIFETIME
            if session.client and (session.client.is_broken or is_unneeded):
                self._replace(session)
        candidates = [session for session in self._sessions if session.address not in exclude]
        return min(candidates, key=_Session.is_silent, default=None)

    def _withdraw_stuck(self, pending: dict[asyncio.Task[T], _Session[C]]) -> None:
        """Take back the requests that still wait for a connection to a silent server, if they can go elsewhere."""
        for task, session in list(pending.items()):
            if session.is_queued(task) and session.is_silent() and not all(map(_Session.is_silent, self._sessions)):
                self._stop_waiting(pending.pop(task), task)

    def _failure_of(self, task: asyncio.Task[T]) -> StoreError | None:
        """Return the error of a finished request, if another server might not fail in the same way."""
        if task.cancelled():
            return StoreUnavailable(f"the connection to {self._server} was closed", reason="connection")
        error = task.exception()
        match error:
            case StoreUnavailable(reason="expired" | "full"):
                return None
            case StoreUnavailable() | StoreError(reason="tls"):
                return error
        return None

    def _prefer(self, session: _Session[C]) -> None:
        """Make a session that has just replied the first choice, unless the current first choice is working too."""
        if session in self._sessions and not self._sessions[0].is_working():
            while self._sessions[0] is not session:
                self._move_to_end(self._sessions[0])

    def _on_failure(self, session: _Session[C]) -> None:
        if session in self._sessions and not self._has_one_address:
            self._move_to_end(session)

    def _on_timeout(self, session: _Session[C], timeout: float) -> None:
        if session in self._sessions and session.is_silent():
            self._move_to_end(session)
            silent = [each for each in self._sessions if each.address == session.address and each.is_silent()]
            # The oldest connection attempt goes on, because a new client would only repeat a slow handshake.
            connecting = (each for each in silent if each.client and each.client.is_connecting)
            oldest = min(connecting, key=lambda each: each.opened_at, default=None)
            for each in silent:
                # A session that has replied meanwhile is only slow, and new connections would add to the load.
                if each is not oldest and not each.has_replied_within(timeout):
                    self._replace(each)

    def _move_to_end(self, session: _Session[C]) -> None:
        self._sessions.remove(session)
        self._sessions.append(session)
        if not self._has_one_address:
            session.end_stream()

    def _replace(self, session: _Session[C]) -> None:
        """Take a session out of use. It is closed once no caller is waiting for it."""
        self._sessions.remove(session)
        self._sessions.append(self._new_session(session.address))
        self._retired.add(session)
        session.end_stream()
        self._close_if_unused(session)

    def _stop_waiting(self, session: _Session[C], task: asyncio.Task[T]) -> None:
        session.callers -= 1
        if session.is_queued(task):
            task.cancel()
        self._close_if_unused(session)

    def _close_if_unused(self, session: _Session[C]) -> None:
        if session in self._retired and not session.callers:
            spawn(self._close(session))

    async def _close(self, session: _Session[C]) -> None:
        await session.aclose()
        self._retired.discard(session)
