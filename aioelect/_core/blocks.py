"""Which task is in which `async with` block, since many tasks may share one lock object."""

import asyncio

from aioelect._core.acquire import acquire
from aioelect._core.settings import Settings
from aioelect._core.term import LockTerm
from aioelect._util.tasks import current_task, spawn
from aioelect.errors import ConfigurationError


class Blocks:
    """The open blocks of one lock object."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._terms: dict[asyncio.Task[object], LockTerm] = {}
        self._unmatched: list[set[LockTerm]] = []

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
        candidates = {task} if task in self._terms else self._others(error)
        if len(candidates) > 1:
            self._unmatched.append(set(self._terms.values()))
            self._match_exits()
            return False
        term = self._terms.pop(candidates.pop())
        self._match_exits()
        return await term.exit_block(error)

    def _others(self, error: BaseException | None) -> set[asyncio.Task[object]]:
        """Fixtures and `wait_for` enter in a task that then ends. An abandoned generator is closed by a new task."""
        closing = isinstance(error, GeneratorExit)
        tasks = {task for task in self._terms if closing or task.done()}
        if not tasks:
            name = self._settings.name
            message = f"this task has not entered {name!r}, so nothing was released: use acquire() and term.release()"
            raise ConfigurationError(message, name=name)
        return tasks

    def _match_exits(self) -> None:
        """Release the permits of blocks that other tasks have left, as in streamed responses that share a semaphore.

        Such an exit may belong to any block that was open then. We know which once the others have been left: if the
        first n exits have only n blocks to choose from, those are theirs.
        """
        for count in range(len(self._unmatched), 0, -1):
            tasks = [task for task, term in self._terms.items() if term in self._unmatched[count - 1]]
            if len(tasks) <= count:
                del self._unmatched[:count]
                for task in tasks:
                    spawn(self._terms.pop(task).exit_block(GeneratorExit()))
                return
