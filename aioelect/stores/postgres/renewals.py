"""Renewals have connections of their own, and those that are due together share one statement."""

import asyncio
import json
from functools import partial

import asyncpg

from aioelect.stores.postgres.background import result_of
from aioelect.stores.postgres.database import Database
from aioelect.stores.postgres.errors import translated
from aioelect.stores.postgres.pool import SILENCE_LIMIT, Pool

_POOL_SIZE = 2


class Renewals:
    """Collects renewals until a connection is free. The number of locks is thus not limited by the server's latency."""

    def __init__(self, database: Database, query: str) -> None:
        self._database = database
        self._query = query
        # An empty batch prepares the statement, so that no renewal needs more than one round trip.
        self.pool = Pool(partial(database.connect, partial(self._send, [], 1.0)), _POOL_SIZE)
        self._batch: list[tuple[str, bytes, float]] = []
        self._next: asyncio.Task[set[bytes]] | None = None  # sends `_batch` once it has a connection

    async def try_renew(self, name: str, owner: bytes, ttl: float, timeout: float) -> bool:
        """Return True if the lock was renewed. Otherwise it is lost, or it needs a request of its own."""
        if self._next is None or self._next.done():
            self._batch = []
            self._next = self._database.background.start(self._renew(self._batch, timeout))
        self._batch.append((name, owner, ttl))
        request = self._next
        with translated():
            async with asyncio.timeout(timeout):
                return owner in await result_of(request)

    async def _renew(self, batch: list[tuple[str, bytes, float]], timeout: float) -> set[bytes]:
        async def send(connection: asyncpg.Connection) -> set[bytes]:
            # On a slow server, the locks that the previous reply has confirmed are already due again. If they missed
            # this batch, they would need two round trips every time.
            await asyncio.sleep(self.pool.latency / 50)
            if self._batch is batch:
                self._next = None  # later renewals must not count as confirmed by this request
            return await self._send(batch, timeout, connection)

        try:
            async with asyncio.timeout(max(timeout, SILENCE_LIMIT)):  # those who join later may have more time
                return await self.pool.run(send, timeout)
        except asyncpg.TooManyConnectionsError:
            return set()

    async def _send(
        self, batch: list[tuple[str, bytes, float]], timeout: float, connection: asyncpg.Connection
    ) -> set[bytes]:
        rows = [(name, owner.hex(), ttl) for name, owner, ttl in batch]
        renewed = await self._database.query(self._query, (json.dumps(rows), timeout), connection)
        return {owner for (owner,) in renewed}
