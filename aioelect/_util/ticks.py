"""The iterator behind `Term.every()`."""

import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable

from aioelect._util import clock, validation


class Ticks(AsyncIterator[None]):
    """An async iterator that yields at a fixed rate.

    It is a class because an async generator would end if the wait for its next value were cancelled.
    """

    def __init__(
        self,
        wait_stopping: Callable[[float], Awaitable[bool]],
        interval: validation.Duration,
        jitter: validation.Duration,
        missed: str,
        *,
        immediately: bool,
    ) -> None:
        if missed not in ("skip", "catch_up"):
            raise validation.invalid_argument("missed", missed, "'skip' or 'catch_up'")
        self._wait_stopping = wait_stopping
        self._interval = validation.seconds("interval", interval, minimum=0.001)
        self._jitter = validation.seconds("jitter", jitter, maximum=self._interval)
        self._skip = missed == "skip"
        self._due = clock.now() + (0 if immediately else self._interval)

    async def __anext__(self) -> None:
        if await self._wait_stopping(self._due + random.uniform(0, self._jitter) - clock.now()):
            raise StopAsyncIteration
        missed = max(0, math.floor((clock.now() - self._due) / self._interval)) if self._skip else 0
        self._due += (missed + 1) * self._interval
