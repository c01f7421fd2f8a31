"""Background tasks, and ways to wait."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import TypeVar

import anyio

from aioelect._util import clock

T = TypeVar("T")

_running: set[asyncio.Task[object]] = set()  # the event loop holds its tasks only weakly


def spawn(coroutine: Coroutine[object, None, T], context: Context | None = None) -> asyncio.Task[T]:
    """Run a coroutine in a task that no cancellation of the caller reaches."""
    # Not `create_task()`: with an eager task factory, the task would run before our caller has taken note of it.
    task = asyncio.Task(coroutine, context=context)
    _running.add(task)
    task.add_done_callback(_running.discard)
    return task


def current_task() -> asyncio.Task[object]:
    """Return the task that is running."""
    task = asyncio.current_task()
    assert task is not None
    return task


async def wait_fully(wait: Callable[[], Awaitable[object]], on_cancel: Callable[[], object] = lambda: None) -> None:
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

    __slots__ = ("_waiters",)

    def __init__(self) -> None:
        self._waiters: list[asyncio.Future[bool]] = []

    def notify(self) -> None:
        """Wake all tasks that are waiting now."""
        for waiter in self._waiters:
            _wake(waiter, notified=True)

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait for the next `notify()`. Return False after `timeout` seconds without one."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        timer = None if timeout is None else loop.call_later(timeout, _wake, waiter)
        self._waiters.append(waiter)
        try:
            return await waiter
        finally:
            self._waiters.remove(waiter)
            if timer:
                timer.cancel()

    async def wait_until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait until a condition holds, for at most `timeout` seconds. Return whether it holds."""
        deadline = None if timeout is None else clock.now() + timeout
        while not condition():
            if not await self.wait(None if deadline is None else deadline - clock.now()):
                return condition()
        return True


def _wake(waiter: asyncio.Future[bool], notified: bool = False) -> None:
    if not waiter.done():
        waiter.set_result(notified)


class WaitGroup:
    """Counts operations in progress, like Go's `sync.WaitGroup`."""

    def __init__(self) -> None:
        self._count = 0
        self._changed = Signal()

    def __enter__(self) -> None:
        self._count += 1

    def __exit__(self, *_: object) -> None:
        self._count -= 1
        self._changed.notify()

    def spawn(self, coroutine: Coroutine[object, None, T]) -> asyncio.Task[T]:
        """Run a coroutine in the background, and count it until it is done."""
        self.__enter__()
        task = spawn(coroutine)
        task.add_done_callback(self.__exit__)
        return task

    async def wait(self) -> None:
        """Wait until no operation is in progress."""
        await self._changed.wait_until(lambda: not self._count)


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

    async def sleep(self, seconds: float = math.inf) -> None:
        """Sleep for this long at most."""
        self.wake_within(seconds)
        while (left := self._at - clock.now()) > 0 and await self._moved.wait(None if left == math.inf else left):
            pass
        self._at = math.inf
