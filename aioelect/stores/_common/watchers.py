"""Notifies any number of watchers from a single stream of changes.

A watcher is code that waits for a lock or a record to change. It registers a callback, `hint`, and queries the store
again when that callback is called.
"""

import asyncio
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from aioelect._core.protocols import Hint
from aioelect._util import clock
from aioelect._util.log import logger
from aioelect._util.tasks import Signal, spawn
from aioelect.errors import StoreError, StoreRejected

_OBSERVER_POLL = 2.0  # the seconds between polls for observers, which are the watchers that aren't waiting for a lock
_TURNS_PER_SECOND = 4
_LINGER = 5.0  # the stream stays open after the last watcher has left, because a new watcher often follows soon
_FIRST_RECONNECT = 0.25
_MAX_RECONNECT = 10.0
_STABLE = 10.0  # the backoff is reset only after a stream has stayed open for this many seconds
_RECONNECT_IF_REJECTED = 60.0


def poll_in_turns(observers: Sequence[Hint], *, delay: float = 0.0) -> None:
    """Tell the observers to poll within `delay` seconds. If there are many, tell each when its next turn is instead.

    A scheduler watches a record for each job, so it could otherwise send thousands of requests per second while idle.
    The turns follow from the clock, so calling this function more often doesn't cause more of them.
    """
    cycle = len(observers) / _TURNS_PER_SECOND
    now = clock.now()
    for turn, hint in enumerate(observers):
        hint(delay if cycle <= _OBSERVER_POLL else (turn / _TURNS_PER_SECOND - now) % cycle)


class Watchers:
    """Notifies the watchers of one store, in one event loop, when their keys may have changed.

    The changes come from a stream that the server sends. While the stream is down, the watchers are notified at regular
    intervals instead, so that they poll the store.

    Args:
        listen: a function that opens the stream, calls `established()`, and then calls `changed()` for each change.
            When it returns or raises, it is called again, with exponential backoff if the streams keep failing or
            ending early. Omit it if the server has no such stream.
        poll: the seconds between notifications while the stream is down.
    """

    def __init__(self, listen: Callable[[], Awaitable[None]] | None = None, *, poll: float = 0.2) -> None:
        self._listen = listen
        self._poll = poll
        self._hints: dict[str, list[tuple[Hint, bool]]] = {}
        self._live_since: float | None = None
        self._warned = False
        self._went_down = Signal()
        self._task: asyncio.Task[None] | None = None

    @contextmanager
    def watch(self, key: str, hint: Hint, *, waiting: bool) -> Iterator[None]:
        """Call `hint` whenever the key may have changed, for the duration of the `with` block.

        Pass `waiting=True` if the caller is waiting to acquire a lock. While the stream is down, such callers are
        notified on every poll. Other watchers are notified every 2 s. If there are more than eight of them, they are
        told to take turns, at four per second.
        """
        self._hints.setdefault(key, []).append((hint, waiting))
        if self._task is None:
            self._task = spawn(self._run())
        elif self._live_since is not None:
            hint(0)
        try:
            yield
        finally:
            self._hints[key].remove((hint, waiting))
            if not self._hints[key]:
                del self._hints[key]

    def keys(self) -> list[str]:
        """Return the keys that are being watched."""
        return list(self._hints)

    def established(self) -> None:
        """Stop polling, and wake all watchers, since they may have missed a change before the stream began."""
        self._live_since = clock.now()
        for key in self._hints:
            self.changed(key)

    def changed(self, key: str) -> None:
        """Wake the watchers of a key."""
        for hint, _ in self._hints.get(key, ()):
            hint(0)

    async def aclose(self) -> None:
        """Close the stream."""
        if self._task:
            self._task.cancel()
            await asyncio.wait({self._task})

    async def _run(self) -> None:
        try:
            while self._hints:
                async with asyncio.TaskGroup() as group:
                    listening = group.create_task(self._keep_listening())
                    await self._poll_while_watched()
                    listening.cancel()
        finally:
            self._task = None

    async def _poll_while_watched(self) -> None:
        polls = itertools.count(1)
        while self._hints:
            await asyncio.sleep(self._poll)
            if self._live_since is not None:
                await self._went_down.wait(_LINGER)
                continue
            watchers = list(itertools.chain.from_iterable(self._hints.values()))
            for hint, waiting in watchers:
                if waiting:
                    hint(0)
            if next(polls) % math.ceil(_OBSERVER_POLL / self._poll) == 0:
                poll_in_turns([hint for hint, waiting in watchers if not waiting])

    async def _keep_listening(self) -> None:
        backoff = _FIRST_RECONNECT
        while self._listen:
            try:
                await self._listen()
            except StoreRejected as error:
                log = logger.debug if self._warned else logger.warning
                log("Can't watch the store for changes; falling back to polling: %s", error)
                self._warned = True
                backoff = _RECONNECT_IF_REJECTED
            except StoreError as error:
                logger.debug("Can't watch the store for changes; falling back to polling: %s", error)
            except Exception as error:  # noqa: BLE001 - a defect in the store must not stop the polling as well
                log = logger.debug if self._warned else logger.warning
                # The error's message is not logged, because it may contain a password.
                log("Watching the store failed with %s; falling back to polling", type(error).__name__)
                self._warned = True
            finally:
                if self._live_since is not None and clock.now() - self._live_since >= _STABLE:
                    backoff = _FIRST_RECONNECT
                self._live_since = None
                self._went_down.notify()
            await asyncio.sleep(random.uniform(0.5, 1) * backoff)
            backoff = min(2 * backoff, _MAX_RECONNECT)
