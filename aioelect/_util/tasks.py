"""Background tasks, and ways to wait."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVar

import anyio

from aioelect._util import clock

T = TypeVar("T")

_running: set[asyncio.Task[object]] = set()  # the event loop holds its tasks only weakly


def spawn(coroutine: Coroutine[object, None, T]) -> asyncio.Task[T]:
    """Run a coroutine in a task that no cancellation of the caller reaches."""
    # Not `create_task()`: with an eager task factory, the task would run before our caller has taken note of it.
    task = asyncio.Task(coroutine)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


def current_task() -> asyncio.Task[object]:
    """Return the task that is running."""
    task = asyncio.current_task()
    assert task is not None
    return task


async def wait_fully(wait: Callable[[], Awaitable[object]], on_cancel: Callable[[], object]) -> None:
    """Await `wait()`. If the caller is cancelled, call `on_cancel`, keep waiting, and raise afterwards."""
    try:
        await wait()
    except asyncio.CancelledError as first:
        cancelled = first
    else:
        return
    on_cancel()
    with anyio.CancelScope(shield=True):  # keeps a cancelled anyio scope from spinning, but doesn't stop task.cancel()
        while True:
            try:
                await wait()
                break
            except asyncio.CancelledError as later:
                cancelled = later  # an anyio scope would swallow its own, and this one would be lost
    raise cancelled


async def join(future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None) -> None:
    """Wait until a future is done, as `wait_fully` does."""

    async def wait() -> None:
        if not future.done():
            await asyncio.wait({future})

    try:
        await wait_fully(wait, on_cancel)
    except asyncio.CancelledError as cancelled:
        raise cancelled from (None if future.cancelled() else future.exception())


class Signal:
    """Wakes tasks when something has changed. Unlike `asyncio.Condition`, plain callbacks can notify it."""

    def __init__(self) -> None:
        self._waiters: list[asyncio.Future[None]] = []

    def notify(self) -> None:
        """Wake all tasks that are waiting now."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait for the next `notify()`. Return False after `timeout` seconds without one."""
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            await asyncio.wait({waiter}, timeout=timeout)
        finally:
            self._waiters.remove(waiter)
        return waiter.done()

    async def wait_until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait until a condition holds, for at most `timeout` seconds. Return whether it holds."""
        deadline = None if timeout is None else clock.now() + timeout
        while not condition():
            if not await self.wait(None if deadline is None else deadline - clock.now()):
                return condition()
        return True


class Alarm:
    """A sleep that can be shortened, even before it has begun."""

    def __init__(self) -> None:
        self._at = math.inf
        self._moved = Signal()

    def wake_within(self, seconds: float) -> None:
        """End the current sleep, or else the next one, within this time from now."""
        now = clock.now()
        if now + seconds < self._at or self._at < now:  # freezegun leaves timers behind that never fire
            self._at = min(self._at, now + seconds)
            self._moved.notify()

    async def sleep(self, seconds: float) -> None:
        """Sleep for this long at most."""
        self.wake_within(seconds)
        while (left := self._at - clock.now()) > 0 and await self._moved.wait(left):
            pass
        self._at = math.inf
