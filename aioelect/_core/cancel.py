"""Stopping work the way asyncio libraries expect: cancel once, and leave time to clean up."""

import asyncio
import math

_INSIST_EVERY = 1 / 50  # of the grace


class Canceller:
    """Cancels a task as `asyncio.timeout()` does. If the task is still running after a grace, it insists.

    A database driver needs awaits of its own to abort a statement, so the second cancellation must not come at once.
    But it must come: on Python 3.11, `asyncio.wait_for` can swallow the first.
    """

    def __init__(self, task: asyncio.Task[object]) -> None:
        self.task = task
        self._requests_before = task.cancelling()
        self._requests = 0
        self._grace = math.inf
        self._next: asyncio.Handle | None = None
        self._next_at = -math.inf

    def start(self, grace: float, patience: float = 0.0) -> None:
        """Cancel the task. A later call can only shorten the grace, which then counts from that call.

        If somebody else has cancelled the task already, as the end of `asyncio.run()` does, its clean-up is under way.
        Then we begin only after `patience` seconds.
        """
        loop = self.task.get_loop()
        self._grace = min(self._grace, grace)
        if self._next is None and patience and self.task.cancelling() > self._requests_before:
            self._cancel_in(patience)
        elif self._next is None:
            # Not at once: the task may be the caller, and may leave its block before it awaits again.
            self._next = loop.call_soon(self._cancel)
        elif loop.time() + grace < self._next_at:
            self._next.cancel()
            self._cancel_in(grace)

    def close(self) -> bool:
        """Take our requests back. Return True if we have cancelled the task, and nobody else has."""
        if self._next:
            self._next.cancel()
            self._next = None
            for _ in range(self._requests):
                self.task.uncancel()
        return self._requests > 0 and self.task.cancelling() <= self._requests_before

    def _cancel(self) -> None:
        if self.task.cancel():
            self._requests += 1
            self._cancel_in(self._grace if self._requests == 1 else max(self._grace * _INSIST_EVERY, 0.001))

    def _cancel_in(self, seconds: float) -> None:
        loop = self.task.get_loop()
        self._next_at = loop.time() + seconds
        self._next = loop.call_later(seconds, self._cancel)
