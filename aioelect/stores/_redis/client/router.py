"""Routes requests to a standalone server. `sentinel` and `cluster` extend this router."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial

from redis.asyncio.connection import AbstractConnection

from aioelect.stores._redis.client.connector import CONNECT_TIMEOUT, Address, Connector
from aioelect.stores._redis.client.pipeline import RECONNECT_INTERVAL, Pipeline
from aioelect.stores._redis.client.subscription import Subscription
from aioelect.stores._redis.client.transport import Command, ServerCheck
from aioelect.stores._redis.errors import CLOSED

# A former master that is still running answers writes with one of these errors.
_REFUSALS = "readonly", "noreplicas", "masterdown", "misconf"


class Router:
    """The connections of one client in one event loop. The address None stands for the client's own address."""

    def __init__(self, connector: Connector) -> None:
        self.subscription = Subscription(self._connection_for_messages)
        self._connector = connector
        self._pipelines: dict[Address | None, Pipeline] = {}
        self._subscribed_at: Address | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False

    @property
    def backlog(self) -> int:
        """The number of requests that are waiting for a reply."""
        return sum(pipeline.backlog for pipeline in self._pipelines.values())

    def execute(self, key: str, commands: Sequence[Command], timeout: float) -> Awaitable[list[object]]:
        """Send commands to the server that owns `key`."""
        return self.pipeline(None).send(commands, timeout)

    async def masters(self, timeout: float) -> Sequence[Address | None]:
        """Return the addresses of all masters."""
        return [None]

    def pipeline(self, address: Address | None) -> Pipeline:
        """Return the pipeline of the server at an address."""
        if self._closed:
            raise CLOSED.error()
        if address not in self._pipelines:
            make_connection = partial(self._connector.connection, address)
            # The client's own address may lead to a cluster with one shard, whose former master redirects instead.
            refusals = _REFUSALS if address else (*_REFUSALS, "moved")
            check = self._server_check(address) if address else None
            self._pipelines[address] = Pipeline(make_connection, refusals, self._move_subscription, check)
        return self._pipelines[address]

    async def aclose(self) -> None:
        """Close all connections. The router can't be used afterwards."""
        self._closed = True
        closing = [task for pipeline in self._pipelines.values() for task in pipeline.close()]
        await self.subscription.aclose()
        if closing:
            await asyncio.wait(closing)

    def _server_check(self, address: Address) -> ServerCheck | None:
        return None  # only the nodes of a cluster have IDs that outlast a restart

    def _check_while_waiting(self, check: Callable[[], None], interval: float) -> None:
        """Call `check` every `interval` seconds, until no request is waiting. All requests share one timer."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(interval, self._on_timer, check, interval)

    def _on_timer(self, check: Callable[[], None], interval: float) -> None:
        self._timer = None
        if self._closed or not self.backlog:
            return
        check()
        self._check_while_waiting(check, interval)

    async def _connection_for_messages(self) -> AbstractConnection:
        # Any master will do, because a cluster forwards Pub/Sub messages to all its nodes.
        self._subscribed_at = random.choice(await self.masters(CONNECT_TIMEOUT))
        return self._connector.connection(self._subscribed_at)

    def _move_subscription(self) -> None:
        # The subscription gets no refusals, so it follows the commands. The delay limits its rate of reconnections.
        self.subscription.reconnect(within=RECONNECT_INTERVAL)

    def _keep_subscription_on(self, masters: Collection[Address]) -> None:
        # A former master that is frozen or unreachable doesn't close the connection, but delivers no messages.
        if self._subscribed_at not in masters:
            self.subscription.reconnect()
