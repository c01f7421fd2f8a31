"""Hints for any number of watchers, from one stream of changes."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from aioelect._core.store import Hint
from aioelect._util.log import logger
from aioelect._util.tasks import Signal, spawn
from aioelect.errors import StoreError, StoreRejected

_POLL = 0.2
_SLOW_POLL = 10  # watchers that don't wait for a lock take part only in every tenth poll
_LINGER = 5.0  # the stream outlives its last watcher, since the next often follows soon
_RECONNECT = 1.0
_RECONNECT_IF_REJECTED = 60.0


class Watchers:
    """The watchers of one store in one event loop. They poll while the stream is down.

    Args:
        listen: opens the stream, calls `established()`, and then `changed()` for each change until the stream ends.
    """

    def __init__(self, listen: Callable[[], Awaitable[None]]) -> None:
        self._listen = listen
        self._hints: dict[str, list[tuple[Hint, bool]]] = {}
        self._live = False
        self._went_down = Signal()
        self._task: asyncio.Task[None] | None = None

    @contextmanager
    def watch(self, key: str, hint: Hint, *, waiting: bool) -> Iterator[None]:
        """Call `hint` whenever the key may have changed."""
        self._hints.setdefault(key, []).append((hint, waiting))
        if self._task is None:
            self._task = spawn(self._run())
        elif self._live:
            hint(0)
        try:
            yield
        finally:
            self._hints[key].remove((hint, waiting))
            if not self._hints[key]:
                del self._hints[key]

    def established(self) -> None:
        """Stop polling. Everybody looks once more, for what happened before the stream began."""
        self._live = True
        for key in self._hints:
            self.changed(key)

    def changed(self, key: str) -> None:
        """Wake the watchers of a key."""
        for hint, _ in self._hints.get(key, ()):
            hint(0)

    async def aclose(self) -> None:
        """End the stream."""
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
            await asyncio.sleep(_POLL)
            if self._live:
                await self._went_down.wait(_LINGER)
                continue
            everybody = next(polls) % _SLOW_POLL == 0
            for hint, waiting in itertools.chain.from_iterable(self._hints.values()):
                if waiting or everybody:
                    hint(0)

    async def _keep_listening(self) -> None:
        while True:
            rejected = False
            try:
                await self._listen()
            except StoreError as error:
                logger.debug("can't listen for changes, so polling: %s", error)
                rejected = isinstance(error, StoreRejected)
            finally:
                self._live = False
                self._went_down.notify()
            await asyncio.sleep(_RECONNECT_IF_REJECTED if rejected else _RECONNECT)
