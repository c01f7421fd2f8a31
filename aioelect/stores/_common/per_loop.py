"""Keeps separate connections for each event loop that uses a store, because a connection works only in one loop."""

import asyncio
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Generic, TypeVar

from aioelect._util.tasks import Signal, on_loop_shutdown, spawn

T = TypeVar("T")


class PerLoop(Generic[T]):
    """Keeps one resource for each event loop.

    A resource, such as a connection pool, is closed when it is idle, when `asyncio.run()` ends, and when this object is
    garbage-collected together with the store that owns it. The last case works only if neither the resource nor `close`
    holds a reference to the store.

    Args:
        make: returns a new resource, without doing any I/O. If `make` doesn't refer to the store either, there is no
            reference cycle, and the resource is closed as soon as the last reference to the store is dropped.
        close: closes a resource. It must be idempotent, and must return promptly even if the server is unresponsive.
        idle: the idle timeout in seconds. An unused resource is closed after at least `idle` and at most twice `idle`.
    """

    def __init__(self, make: Callable[[], T], close: Callable[[T], Awaitable[object]], *, idle: float = 10.0) -> None:
        self._make = make
        self._close = close
        self._idle = idle
        self._current: dict[asyncio.AbstractEventLoop, _Open[T]] = {}
        # Don't run the finalizer at interpreter exit. An exit handler may still release a lock, and reconnecting would
        # fail because host names can no longer be resolved at that point.
        weakref.finalize(self, _abandon_all, self._current).atexit = False

    def use(self) -> AbstractContextManager[T]:
        """Return a context manager that provides the resource of the running loop, creating the resource if necessary.

        The idle timeout doesn't close the resource while the `with` block is running.
        """
        loop = asyncio.get_running_loop()
        if loop not in self._current:
            forget = partial(self._current.pop, loop)  # this must not keep `self` alive
            self._current[loop] = _Open(self._make(), self._close, self._idle, forget)
        return self._current[loop]

    def peek(self) -> T | None:
        """Return the resource of the running loop, if it is open."""
        entry = self._current.get(asyncio.get_running_loop())
        return entry.resource if entry else None

    async def aclose(self) -> None:
        """Close the resource of the running loop. The next call of `use()` creates a new resource."""
        if entry := self._current.get(asyncio.get_running_loop()):
            await entry.aclose()


class _Open(Generic[T]):
    """An open resource. It counts its users, and closes itself after it has been unused for the idle timeout."""

    def __init__(
        self, resource: T, close: Callable[[T], Awaitable[object]], idle: float, on_close: Callable[[], object]
    ) -> None:
        self.resource = resource
        self.aclose = on_loop_shutdown(self._shut_down)
        self._close = close
        self._on_close = on_close
        self._users = 0
        self._recently_used = True
        self._abandoned = Signal()
        self._idle_task = spawn(self._close_when_idle(idle))

    def __enter__(self) -> T:
        self._users += 1
        return self.resource

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        self._recently_used = True

    def abandon(self) -> None:
        """Skip the rest of the idle timeout, because the store was garbage-collected. A resource in use stays open."""
        self._recently_used = False
        self._abandoned.notify()

    async def _close_when_idle(self, idle: float) -> None:
        while self._users or self._recently_used:
            self._recently_used = False
            await self._abandoned.wait(idle)
        await self.aclose()

    async def _shut_down(self) -> None:
        self._on_close()
        if self._idle_task is not asyncio.current_task():
            self._idle_task.cancel()
        try:
            await self._close(self.resource)
        except asyncio.CancelledError:  # `asyncio.run()` may be ending, so this is the last chance to close.
            await self._close(self.resource)
            raise


def _abandon_all(entries: dict[asyncio.AbstractEventLoop, _Open[T]]) -> None:
    # The garbage collector may call this in any thread.
    for loop, entry in entries.copy().items():
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(entry.abandon)
