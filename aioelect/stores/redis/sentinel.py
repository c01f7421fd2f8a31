"""A master that is found through Sentinel."""

import copy
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from redis.asyncio import ConnectionPool, Redis, Sentinel
from redis.asyncio.sentinel import MasterNotFoundError
from redis.exceptions import AuthenticationError, RedisError

from aioelect._util import clock
from aioelect.stores.redis.connector import Address, Connector
from aioelect.stores.redis.errors import Failure
from aioelect.stores.redis.lookup import Lookup, first_answer
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.router import Router

_LOOKUP_WAIT = 1.0  # a lookup that has taken longer holds up no request, if a master is known


@dataclass(slots=True)
class Service:
    """What the sentinels monitor. It outlasts idle connections, since the sentinels may be down at the next request."""

    sentinel: Sentinel
    name: str
    last_master: Address | None = None


class SentinelRouter(Router):
    """Asks for the master before a request, up to ten times a second.

    Waiting for an error is not enough: a master that has been replaced keeps granting and renewing locks for seconds.
    """

    def __init__(self, connector: Connector, service: Service) -> None:
        super().__init__(connector)
        self._service = service
        self._sentinels = [
            Redis.from_pool(ConnectionPool(**Connector(theirs.connection_pool).pool_options()))
            for theirs in service.sentinel.sentinels
        ]
        self._master = service.last_master
        self._lookup = Lookup(self._find_master, fresh_for=0.1)

    async def execute(self, key: str, commands: Sequence[Command], timeout: float) -> list[object]:
        """Send commands to the master."""
        deadline = clock.now() + timeout
        minimum = 0.0 if self._master is None else timeout * 2 / 3  # only a blocked loop can leave us less
        (master,) = await self.masters(timeout)
        return await self.pipeline(master).send(commands, max(deadline - clock.now(), minimum))

    async def masters(self, timeout: float) -> Sequence[Address]:
        """Return the master. While the sentinels are slow or down, that is the last one they named."""
        self._lookup.start()
        if self._master is not None:
            timeout = min(timeout / 3, self._lookup.started_at + _LOOKUP_WAIT - clock.now())
        if timeout > 0:
            await self._lookup.wait(timeout)
        if self._master is None:
            raise (self._lookup.failure or Failure("timeout", "no sentinel has answered")).error()
        return [self._master]

    async def aclose(self) -> None:
        """Close all connections for good."""
        await super().aclose()
        await self._lookup.aclose()
        for client in self._sentinels:
            with suppress(RedisError):
                await client.aclose()

    async def _find_master(self) -> None:
        client, master = await first_answer(self._sentinels, self._ask)
        self._sentinels.sort(key=lambda other: other is not client)  # it is asked first next time
        if self._master not in (None, master):
            self.pipeline(self._master).close()  # what the old master still confirms is worthless
        self._master = self._service.last_master = master

    async def _ask(self, client: Redis) -> Address:
        sentinel = copy.copy(self._service.sentinel)
        sentinel.sentinels = [client]
        try:
            master: Address = await sentinel.discover_master(self._service.name)
        except MasterNotFoundError:
            if self._master is None:
                await _check_credentials(client)
            raise
        return master


async def _check_credentials(sentinel: Redis) -> None:
    """Raise the authentication error that `discover_master()` would hide."""
    try:
        await sentinel.execute_command("PING")  # type: ignore[no-untyped-call,unused-ignore]
    except AuthenticationError as error:
        raise error from None
    except RedisError:
        return
