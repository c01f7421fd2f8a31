"""Connections belong to one event loop, but a store may be used in many."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from aioelect._util.tasks import Signal, spawn

T = TypeVar("T")


@dataclass(eq=False)
class _Open(Generic[T]):
    resource: T
    lifetime: AsyncGenerator[None, None]
    users: int = 0
    used: bool = True  # since the last look
    abandoned: Signal = field(default_factory=Signal)

    def abandon(self) -> None:
        self.used = False
        self.abandoned.notify()

    def __enter__(self) -> T:
        self.users += 1
        return self.resource

    def __exit__(self, *_: object) -> None:
        self.users -= 1
        self.used = True


class PerLoop(Generic[T]):
    """Keeps one resource for each event loop, and closes it when it is idle or `asyncio.run()` ends.

    Args:
        make: returns a new resource, without I/O.
        close: closes it, promptly even if the server is silent. It must be safe to repeat.
        idle: the resource is closed after one to two times this many seconds without use.
    """

    def __init__(self, make: Callable[[], T], close: Callable[[T], Awaitable[object]], *, idle: float = 10.0) -> None:
        self._make = make
        self._close = close
        self._idle = idle
        self._open: dict[asyncio.AbstractEventLoop, _Open[T]] = {}
        self._retired: dict[_Open[T], asyncio.AbstractEventLoop] = {}

    def use(self) -> _Open[T]:
        """Give the resource of the running loop. It doesn't count as idle during the `with` block."""
        loop = asyncio.get_running_loop()
        if loop not in self._open:
            self._open[loop] = _Open(self._make(), self._lifetime(loop))
            # Run it up to its `yield`. From then on the loop knows it, and closes it after the last task has ended.
            with suppress(StopIteration):
                self._open[loop].lifetime.asend(None).send(None)
        return self._open[loop]

    def peek(self) -> T | None:
        """Return the resource of the running loop, if it is open."""
        entry = self._open.get(asyncio.get_running_loop())
        return entry.resource if entry else None

    def retire(self, resource: T) -> None:
        """Give later users a new resource. This one stays open until it is idle."""
        if self.peek() is resource:
            loop = asyncio.get_running_loop()
            self._retired[self._open.pop(loop)] = loop

    def abandon(self) -> None:
        """Close the resources without waiting until they are idle. A finalizer may call this, in any thread."""
        for loop, entry in self._open.copy().items():
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(entry.abandon)

    async def aclose(self) -> None:
        """Close the resources of the running loop. The next use makes a new one."""
        loop = asyncio.get_running_loop()
        if entry := self._open.get(loop):
            await entry.lifetime.aclose()
        for entry in list(self._retired):
            if self._retired.get(entry) is loop:
                await entry.lifetime.aclose()

    async def _lifetime(self, loop: asyncio.AbstractEventLoop) -> AsyncGenerator[None, None]:
        """A generator, not a task: `asyncio.run()` cancels all tasks at once, and some still have locks to release."""
        entry = self._open[loop]
        reaper = spawn(self._close_when_idle(entry))
        try:
            yield
        finally:
            if not self._retired.pop(entry, None):
                del self._open[loop]
            if reaper is not asyncio.current_task():
                reaper.cancel()
            try:
                await self._close(entry.resource)
            except asyncio.CancelledError:  # `asyncio.run()` may be ending, and nobody else would finish this
                await self._close(entry.resource)
                raise

    async def _close_when_idle(self, entry: _Open[T]) -> None:
        while entry.users or entry.used:
            entry.used = False
            await entry.abandoned.wait(self._idle)
        await entry.lifetime.aclose()
