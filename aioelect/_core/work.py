"""`Work`: everything that has to end before a lock may be released."""

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from aioelect._core.cancel import Canceller
from aioelect._util.tasks import Signal, current_task, spawn

T = TypeVar("T")


class Work:
    """The `async with` block, the tasks and the threads of one term."""

    def __init__(self) -> None:
        self.cancelled = False
        self._block: Canceller | None = None
        self._last_block: Canceller | None = None
        self._tasks: dict[asyncio.Task[object], Canceller] = {}
        self._threads = 0
        self._changed = Signal()

    def enter_block(self) -> None:
        """Count the current task as work, until `exit_block()`."""
        self._block = self._last_block = Canceller(current_task())

    def exit_block(self) -> bool:
        """End the block, if any. Return True if we have cancelled it, and nobody else has. Safe to repeat."""
        self._block = None
        self._changed.notify()
        return self._last_block is not None and self._last_block.close()

    def start_task(self, coroutine: Coroutine[object, None, T]) -> asyncio.Task[T]:
        """Run a coroutine as work."""
        task = spawn(coroutine)
        self._tasks[task] = Canceller(task)
        task.add_done_callback(self._task_done)
        return task

    def start_thread(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Run a function as work."""
        # Not in the loop's executor: if that is full, this would start late, and our DNS look-ups would wait for it.
        executor = ThreadPoolExecutor(1, "aioelect")
        future = asyncio.get_running_loop().run_in_executor(executor, contextvars.copy_context().run, _call, function)
        executor.shutdown(wait=False)
        self._threads += 1
        future.add_done_callback(self._thread_done)
        return future

    def may_release(self, task: asyncio.Task[object]) -> bool:
        """Return False if the task would wait for itself, or take the lock from another task's block."""
        return task not in self._tasks and (self._block is None or self._block.task is task or self._block.task.done())

    def cancel(self, grace: float, patience: float) -> None:
        """Cancel the block and the tasks once, and repeatedly after `grace` seconds. See `Canceller.start`."""
        self.cancelled = True
        for canceller in (self._block, *self._tasks.values()):
            if canceller:
                canceller.start(grace, patience)
        self._changed.notify()

    async def finish(self, timeout: float) -> None:
        """Wait until all is done or has been cancelled, for at most `timeout` seconds."""
        await self._changed.wait_until(lambda: self.cancelled or self._is_done(), timeout)

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait until all is done. Return False if that takes longer than `timeout` seconds."""
        return await self._changed.wait_until(self._is_done, timeout)

    def _is_done(self) -> bool:
        return not (self._block or self._tasks or self._threads)

    def _task_done(self, task: asyncio.Task[object]) -> None:
        self._tasks.pop(task).close()
        self._changed.notify()

    def _thread_done(self, _: object) -> None:
        self._threads -= 1
        self._changed.notify()


def _call(function: Callable[[], T]) -> T:
    try:
        return function()
    except StopIteration as error:  # on Python 3.11, a future refuses this error and stays pending forever
        raise RuntimeError("the function raised StopIteration") from error
