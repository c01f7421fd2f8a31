"""Lets requests continue after their callers are cancelled.

If a query itself were cancelled, asyncpg would open another connection just to interrupt it.
"""

import asyncio
from collections.abc import Coroutine
from typing import TypeVar

from aioelect._util.tasks import spawn

T = TypeVar("T")


class Background:
    """A set of tasks that run until they finish or the store is closed, even if no caller is waiting for them."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[object]] = set()

    def start(self, coroutine: Coroutine[object, None, T]) -> asyncio.Task[T]:
        """Run a coroutine in a new task."""
        task = spawn(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._forget)
        return task

    async def aclose(self) -> None:
        """Cancel all tasks, and wait for them."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _forget(self, task: asyncio.Task[object]) -> None:
        self._tasks.remove(task)
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, since the caller may have stopped waiting.


async def result_of(task: asyncio.Task[T]) -> T:
    """Return a task's result. Unlike `await task`, this never propagates a cancellation to or from the task."""
    await asyncio.wait({task})
    if task.cancelled():
        raise ConnectionAbortedError("the store was closed")
    return task.result()
