"""A master that is found through Sentinel."""

import copy
from collections.abc import Sequence
from contextlib import suppress

from redis.asyncio import ConnectionPool, Redis, Sentinel
from redis.exceptions import RedisError

from aioelect._util import clock
from aioelect.stores.redis.connector import Address, Connector
from aioelect.stores.redis.errors import Failure
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.router import LOOKUP_TIMEOUT, Lookup, Router


class SentinelRouter(Router):
    """Asks for the master before a request, up to ten times a second.

    Waiting for an error is not enough: a master that has been replaced keeps granting and renewing locks for seconds.
    """

    def __init__(self, connector: Connector, sentinel: Sentinel, service: str) -> None:
        super().__init__(connector)
        self._sentinel = copy.copy(sentinel)
        self._sentinel.sentinels = [
            Redis.from_pool(ConnectionPool(**Connector(theirs.connection_pool).pool_options(LOOKUP_TIMEOUT)))
            for theirs in sentinel.sentinels
        ]
        self._service = service
        self._master: Address | None = None
        self._lookup = Lookup(self._find_master, fresh_for=0.1)

    async def execute(self, key: str, commands: Sequence[Command], timeout: float) -> list[object]:
        """See `Router`."""
        deadline = clock.now() + timeout
        (master,) = await self.masters(timeout)
        return await self.node(master).send(commands, deadline - clock.now())

    async def masters(self, timeout: float) -> Sequence[Address]:
        """Return the master. While the sentinels are slow or away, that is the last one they named."""
        self._lookup.start()
        await self._lookup.wait(timeout if self._master is None else timeout / 3)
        if self._master is None:
            raise (self._lookup.failure or Failure("timeout", "no sentinel has answered")).error()
        return [self._master]

    async def aclose(self) -> None:
        """See `Router`."""
        await super().aclose()
        await self._lookup.aclose()
        for client in self._sentinel.sentinels:
            with suppress(RedisError):
                await client.aclose()

    async def _find_master(self) -> None:
        master = await self._sentinel.discover_master(self._service)
        if self._master not in (None, master):
            self.node(self._master).close()  # what it still confirms is worthless
        self._master = master
