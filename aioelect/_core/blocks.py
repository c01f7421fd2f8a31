"""Which task is in which `async with` block, since many tasks may share one lock object."""

import asyncio

from aioelect._core.acquire import acquire
from aioelect._core.settings import Settings
from aioelect._core.tasks import current_task
from aioelect._core.term import LockTerm
from aioelect.errors import ConfigurationError


class Blocks:
    """The open blocks of one lock object."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._terms: dict[asyncio.Task[object], LockTerm] = {}

    async def enter(self, wait: float | None) -> LockTerm:
        """Acquire the lock, and begin a block in the current task."""
        task, name = current_task(), self._settings.name
        if task in self._terms:
            raise ConfigurationError(f"this task already holds {name!r}, which is not reentrant", name=name)
        term = self._terms[task] = await acquire(self._settings, wait)
        term.enter_block()
        return term

    async def exit(self, error: BaseException | None) -> bool:
        """End the block of the current task. Returns and raises as `__aexit__` does."""
        try:
            task = current_task()
        except RuntimeError:  # the garbage collector is closing a coroutine whose event loop is gone
            return False
        return await self._terms.pop(task if task in self._terms else self._other_task(error)).exit_block(error)

    def _other_task(self, error: BaseException | None) -> asyncio.Task[object]:
        """Fixtures and `wait_for` enter in a task that then ends. An abandoned generator is closed by a new task."""
        tasks = [task for task in self._terms if task.done() or isinstance(error, GeneratorExit)]
        if len(tasks) != 1:
            name = self._settings.name
            message = f"this task has not entered {name!r}, so nothing was released: use acquire() and term.release()"
            raise ConfigurationError(message, name=name)
        return tasks[0]
