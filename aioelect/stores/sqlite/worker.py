"""The thread that runs SQLite's blocking calls for one event loop."""

import _thread
import asyncio
import copy
import math
import os
import queue
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, get_args

from aioelect._core.store import Hint
from aioelect._util import clock
from aioelect.errors import StoreError, StoreUnavailable
from aioelect.stores.sqlite.database import Busy, Database, Request, Write

_WRITES = get_args(Write)
_SHORTEST_POLL, _LONGEST_POLL = 0.005, 0.1
# An idle thread checks at this interval, in seconds, whether its event loop was closed without stopping the thread.
_IDLE_CHECK = 5.0
_CLOSE_TIMEOUT = 1.0
_UNKNOWN = object()


class _Call(NamedTuple):
    request: Request
    reply: asyncio.Future[Any]


@dataclass(eq=False)
class _Watch:
    request: Request
    hint: Hint
    last_reply: object = _UNKNOWN
    hint_at: float = math.inf

    def update(self, reply: Any) -> None:
        """Decide from the latest poll's reply when to notify the watcher.

        A waiter is notified at its next chance to acquire the lock. Any other watcher is notified if the reply changed.
        """
        if self.request.action == "next_chance":
            self.hint_at = reply
        elif reply != self.last_reply:
            self.hint_at = 0.0
        self.last_reply = reply


class Worker:
    """A thread that executes requests in batches, and polls the file for changes while any lock or record is watched.

    All pending writes share the next commit, so a renewal waits for at most one commit before its own. Writes are
    executed in order, so a release that undoes a cancelled acquisition always runs after that acquisition.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._loop = asyncio.get_running_loop()
        self._inbox: queue.SimpleQueue[_Call | None] = queue.SimpleQueue()  # None only wakes the thread
        self._watches: set[_Watch] = set()
        self._stopping = False
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        # Only the worker thread uses the following attributes.
        self._database = Database(path)
        self._version: object = None
        self._changed_at = clock.now()
        # The higher-level APIs don't work here. An executor rejects work once the main thread has exited, and under
        # gevent, `Thread.start()` would switch to other greenlets in the middle of an iteration of the event loop.
        _thread.start_new_thread(self._run, ())

    async def call(self, request: Request, timeout: float) -> Any:
        """Return the reply to a request. On timeout or cancellation, a request that hasn't started is dropped."""
        call = _Call(request, self._loop.create_future())
        self._inbox.put(call)
        try:
            async with asyncio.timeout(timeout):
                return await call.reply
        except TimeoutError:
            message = f"timed out waiting for {self._path}: the disk is slow, or a stopped process has locked the file"
            raise StoreUnavailable(message, reason="timeout") from None

    @contextmanager
    def watch(self, request: Request, hint: Hint) -> Iterator[None]:
        """Repeat the read `request` whenever the file changes, for the duration of the `with` block.

        The callback `hint` is called when the reply changes or, for a waiter, when the lock may be available.
        """
        watch = _Watch(request, hint)
        self._watches.add(watch)
        self._inbox.put(None)
        try:
            yield
        finally:
            self._watches.remove(watch)

    async def aclose(self) -> None:
        """Let the thread finish the pending requests and close the file."""
        self._stopping = True
        self._inbox.put(None)
        await asyncio.wait({self._stopped}, timeout=_CLOSE_TIMEOUT)

    def _run(self) -> None:
        pid = os.getpid()
        pending: list[_Call] = []
        try:
            while not self._loop.is_closed() and (pending or not self._stopping or not self._inbox.empty()):
                pending += self._receive(_SHORTEST_POLL if pending else self._poll_interval())
                if os.getpid() != pid:  # under gevent, this thread is a greenlet, which survives a fork
                    break
                writes = [call for call in pending if call.request.action in _WRITES]
                reads = [call for call in pending if call.request.action not in _WRITES]
                pending = self._attempt(self._database.write, writes) + self._attempt(self._database.read, reads)
                self._poll()
        finally:
            self._database.close()
            self._in_loop(self._stopped.set_result, None)

    def _receive(self, timeout: float) -> list[_Call]:
        received = []
        with suppress(queue.Empty):
            received.append(self._inbox.get(timeout=timeout))
            while True:
                received.append(self._inbox.get_nowait())
        return [call for call in received if call]

    def _attempt(self, run: Callable[[Sequence[Request]], list[Any]], calls: list[_Call]) -> list[_Call]:
        """Execute the calls as one batch, except those that have timed out or been cancelled.

        Return the calls that have to be retried because another connection had locked the file.
        """
        calls = [call for call in calls if not call.reply.done()]
        if calls:
            try:
                self._in_loop(_succeed, calls, run([call.request for call in calls]))
            except Busy:
                return calls
            except StoreError as error:
                self._in_loop(_fail, calls, error)
        return []

    def _poll_interval(self) -> float:
        """Return the seconds until the next poll. Polls are most frequent after a change, as another often follows."""
        if not self._watches:
            return _IDLE_CHECK
        return min(max((clock.now() - self._changed_at) / 10, _SHORTEST_POLL), _LONGEST_POLL)

    def _poll(self) -> None:
        watches = list(self._watches.copy())
        if not watches:
            return
        with suppress(Busy, StoreError):  # the next successful poll will detect any changes
            version = self._database.version()
            if version != self._version or any(watch.last_reply is _UNKNOWN for watch in watches):
                replies = self._database.read([watch.request for watch in watches])
                for watch, reply in zip(watches, replies, strict=True):
                    watch.update(reply)
                self._version, self._changed_at = version, clock.now()
        now = clock.now()
        if due := [watch for watch in watches if watch.hint_at <= now]:
            for watch in due:
                watch.hint_at = math.inf
            self._in_loop(self._give_hints, due)

    def _give_hints(self, watches: list[_Watch]) -> None:
        for watch in watches:
            if watch in self._watches:
                watch.hint(0)

    def _in_loop(self, function: Callable[..., object], *args: object) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(function, *args)


def _succeed(calls: list[_Call], replies: list[Any]) -> None:
    for call, reply in zip(calls, replies, strict=True):
        if not call.reply.done():
            call.reply.set_result(reply)


def _fail(calls: list[_Call], error: StoreError) -> None:
    for call in calls:
        if not call.reply.done():
            call.reply.set_exception(copy.copy(error))  # each caller needs a traceback of its own
