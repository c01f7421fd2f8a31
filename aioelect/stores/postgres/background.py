"""Requests that outlive their callers. Cancelling a query in asyncpg would open a connection just to interrupt it."""

import asyncio
from collections.abc import Coroutine
from typing import TypeVar

from aioelect._util.tasks import spawn

T = TypeVar("T")


class Background:
    """Tasks that run until they finish or the store is closed, whether or not anybody still waits for them."""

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
            task.exception()  # marks the exception as retrieved, since the caller may be gone


async def result_of(task: asyncio.Task[T]) -> T:
    """Wait for a task. Unlike with `await task`, a cancellation doesn't propagate in either direction."""
    await asyncio.wait({task})
    if task.cancelled():
        raise ConnectionAbortedError("the store was closed")
    return task.result()
