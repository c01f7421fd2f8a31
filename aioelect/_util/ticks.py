"""The iterator behind `Term.every()`."""

import asyncio
import math
import random
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable

from aioelect._util import clock, validation

# An iteration counts as hung when it has lasted for both this many seconds and this many intervals.
_HUNG_SECONDS = 60.0
_HUNG_INTERVALS = 10


class Ticks(AsyncIterator[None]):
    """An async iterator that yields at a fixed rate.

    It is a class because an async generator would end if the wait for its next value were cancelled.

    Attributes:
        on_hung: called with an iteration's duration so far, if that is unusually long.
    """

    def __init__(
        self,
        wait_stopping: Callable[[float], Awaitable[bool]],
        on_hung: Callable[[float], None],
        interval: validation.Duration,
        jitter: validation.Duration,
        missed: str,
        *,
        immediately: bool,
    ) -> None:
        if missed not in ("skip", "catch_up"):
            raise validation.invalid_argument("missed", missed, "'skip' or 'catch_up'")
        self._wait_stopping = wait_stopping
        self.on_hung = on_hung
        self._watchdog: asyncio.TimerHandle | None = None
        self._interval = validation.seconds("interval", interval, minimum=0.001)
        self._jitter = validation.seconds("jitter", jitter, maximum=self._interval)
        self._skip = missed == "skip"
        self._due = clock.now() + (0 if immediately else self._interval)

    async def __anext__(self) -> None:
        if self._watchdog:
            self._watchdog.cancel()
        if await self._wait_stopping(self._due + random.uniform(0, self._jitter) - clock.now()):
            raise StopAsyncIteration
        missed = max(0, math.floor((clock.now() - self._due) / self._interval)) if self._skip else 0
        self._due += (missed + 1) * self._interval
        limit = max(_HUNG_SECONDS, _HUNG_INTERVALS * self._interval)
        self._watchdog = asyncio.get_running_loop().call_later(limit, _report, weakref.ref(self), limit)


def _report(reference: weakref.ref[Ticks], seconds: float) -> None:
    # An iterator isn't told of a `break` or an exception, but its loop drops it then.
    if (ticks := reference()) is not None:
        ticks.on_hung(seconds)
