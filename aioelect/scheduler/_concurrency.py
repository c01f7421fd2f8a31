"""The limit on the concurrent runs of one instance."""

import asyncio
import heapq
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime


class ConcurrencyLimit:
    """A semaphore that admits its waiters in order of their due time."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: list[tuple[datetime, int, asyncio.Future[None]]] = []
        self._arrivals = itertools.count()

    @asynccontextmanager
    async def admit(self, due: datetime) -> AsyncIterator[None]:
        """Wait until the concurrency limit allows another run, and count the `async with` block as that run."""
        admitted = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (due, next(self._arrivals), admitted))
        self._admit_waiters()
        try:
            await admitted
            yield
        finally:
            if not admitted.cancelled():
                self._free += 1
                self._admit_waiters()

    def _admit_waiters(self) -> None:
        while self._free and self._waiting:
            *_, admitted = heapq.heappop(self._waiting)
            if not admitted.cancelled():
                self._free -= 1
                admitted.set_result(None)
