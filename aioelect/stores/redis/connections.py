"""Commands and messages for any kind of client, in any event loop."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from redis.asyncio import Redis, RedisCluster, SentinelConnectionPool
from redis.asyncio.connection import AbstractConnection

from aioelect._core.store import Hint
from aioelect._util import clock
from aioelect.errors import ConfigurationError, StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.redis.cluster import ClusterRouter, Seeds
from aioelect.stores.redis.connector import CONNECT_TIMEOUT, Connector
from aioelect.stores.redis.errors import unexpected
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.router import Router
from aioelect.stores.redis.sentinel import SentinelRouter
from aioelect.stores.redis.subscription import Subscription


class Connections:
    """Our own connections to the servers of a client. They open on first use, and close when they are idle."""

    def __init__(self, client: Redis | RedisCluster) -> None:
        connector, make_router = _topology(client)
        self.db = connector.db
        self._open = PerLoop(lambda: _Open(connector, make_router()), _Open.aclose)

    async def execute(self, key: str, *commands: Command, timeout: float) -> list[object]:
        """Send commands in one round trip to the server that has `key`, and return their replies.

        An error reply is a `Failure` among them. Without replies, this raises a `StoreError`.
        """
        with self._open.use() as opened:
            try:
                return await opened.router.execute(key, commands, timeout)
            except StoreUnavailable:
                opened.subscription.reconnect()
                raise

    async def scan(self, pattern: str, *, timeout: float) -> set[str]:
        """Return the keys that match a pattern, from all masters."""
        deadline = clock.now() + timeout
        found: set[str] = set()
        with self._open.use() as opened:
            for address in await opened.router.masters(timeout):
                cursor = None
                while cursor != b"0":
                    command: Command = "SCAN", cursor or 0, "MATCH", pattern, "COUNT", 5000
                    (reply,) = await opened.router.node(address).send([command], deadline - clock.now())
                    if not isinstance(reply, list):
                        raise unexpected(reply)
                    cursor, keys = reply
                    found.update(key.decode(errors="replace") for key in keys)
        return found

    @contextmanager
    def watch(self, channel: str, hint: Hint, waiter: str | None = None) -> Iterator[None]:
        """Turn the messages of a channel into hints, by the rules of `Store.watch`."""
        with self._open.use() as opened, opened.subscription.watch(channel, hint, waiter):
            yield

    def is_subscribed(self, channel: str) -> bool:
        """Return whether the messages of a channel arrive. If not, its watchers poll."""
        opened = self._open.peek()
        return opened is not None and opened.subscription.is_live(channel)

    def expect_message(self, channel: str) -> None:
        """See `Subscription`."""
        if opened := self._open.peek():
            opened.subscription.expect_message(channel)

    async def aclose(self) -> None:
        """Close the connections of the running event loop."""
        await self._open.aclose()


class _Open:
    """The connections of one event loop."""

    def __init__(self, connector: Connector, router: Router) -> None:
        self._connector = connector
        self.router = router
        self.subscription = Subscription(self._any_connection)

    async def aclose(self) -> None:
        try:
            await self.subscription.aclose()
        finally:
            await self.router.aclose()

    async def _any_connection(self) -> AbstractConnection:
        # Each node of a cluster delivers the messages of all.
        return self._connector.connection(random.choice(await self.router.masters(CONNECT_TIMEOUT)))


def _topology(client: object) -> tuple[Connector, Callable[[], Router]]:
    if isinstance(client, RedisCluster):
        connector = Connector(client)
        return connector, partial(ClusterRouter, connector, Seeds(client), client.nodes_manager.address_remap)
    if not isinstance(client, Redis):
        kind = f"{type(client).__module__}.{type(client).__name__}"
        raise ConfigurationError(f"client is a {kind}: pass a client from redis.asyncio", reason="client")
    pool = client.connection_pool
    connector = Connector(pool)
    if not isinstance(pool, SentinelConnectionPool):
        return connector, partial(Router, connector)
    if not pool.is_master:
        raise ConfigurationError("a client of replicas can't take a lock: use Sentinel.master_for()", reason="client")
    return connector, partial(SentinelRouter, connector, pool.sentinel_manager, pool.service_name)
