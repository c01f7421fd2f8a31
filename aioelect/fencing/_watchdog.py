"""Enforces the timeout of a guarded transaction in the client, because a server that has vanished can't."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager

from aioelect._util.cancel import Interrupter
from aioelect._util.log import log_throttled

_PATIENCE = 2.0  # how long after the timeout we still wait for the server's own error, or for its reply to a commit
_GRACE = 3.0  # the time for a cancelled driver to clean up; SQLAlchemy takes 2 s to close a dead connection


class Watchdog:
    """Ends a block that has clearly exceeded its timeout, without an error.

    `asyncio.timeout()` isn't enough, because it cancels only once, and a driver's cleanup waits for the server again.
    """

    def __init__(self, resources: str, timeout: float) -> None:
        self._resources = resources
        self._timeout = timeout
        self._interrupter = Interrupter(_GRACE)
        self._timer = self._start_timer()

    @property
    def has_fired(self) -> bool:
        """Whether the time is up."""
        return self._interrupter.stopped

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Return the context manager for the block."""
        try:
            with self._interrupter.interruptible():
                yield
        finally:
            self._timer.cancel()

    def restart(self) -> None:
        """Give the block its whole timeout again."""
        self._timer.cancel()
        self._timer = self._start_timer()

    def _start_timer(self) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(self._timeout + _PATIENCE, self._fire)

    def _fire(self) -> None:
        # If the block is in a suspended generator, its reader gets a bare cancellation, which only this line explains.
        message = "The guarded transaction on %s has exceeded timeout=%g, so its task is cancelled"
        log_throttled(Watchdog, "timeout", logging.WARNING, message, self._resources, self._timeout)
        self._interrupter.stop()
