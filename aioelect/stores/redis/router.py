"""Which server gets a request. This is the case of one server; `sentinel` and `cluster` build on it."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from aioelect._util import clock
from aioelect._util.tasks import spawn
from aioelect.stores.redis.connector import Address, Connector
from aioelect.stores.redis.errors import CLOSED, Failure, failure_of
from aioelect.stores.redis.pipeline import Command, Node

LOOKUP_TIMEOUT = 0.5  # for each sentinel or cluster node, so that one that hangs leaves time for the others


class Router:
    """The servers of one client, in one event loop. The address None stands for the client's own."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector
        self._nodes: dict[Address | None, Node] = {}
        self._closed = False

    async def execute(self, key: str, commands: Sequence[Command], timeout: float) -> list[object]:
        """Send commands to the server that has `key`."""
        return await self.node(None).send(commands, timeout)

    async def masters(self, timeout: float) -> Sequence[Address | None]:
        """Return the addresses of all servers that have keys."""
        return [None]

    def node(self, address: Address | None) -> Node:
        """Return the server at an address."""
        if self._closed:
            raise CLOSED.error()
        if address not in self._nodes:
            self._nodes[address] = Node(partial(self._connector.connection, address))
        return self._nodes[address]

    async def aclose(self) -> None:
        """Close all connections for good."""
        self._closed = True
        if tasks := [task for node in self._nodes.values() for task in node.close()]:
            await asyncio.wait(tasks)


class Lookup:
    """A search for servers that all requests share. It goes on when they time out, so that their retries can use it."""

    def __init__(self, search: Callable[[], Awaitable[None]], *, fresh_for: float) -> None:
        self.failure: Failure | None = None  # of the last search
        self._search = search
        self._fresh_for = fresh_for
        self._due_at = -math.inf
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start a search, unless one is under way or has just ended."""
        if (self._task is None or self._task.done() or self._task.cancelling()) and clock.now() >= self._due_at:
            self._task = spawn(self._run())

    async def wait(self, timeout: float | None) -> None:
        """Wait for the search that is under way."""
        if self._task and not self._task.done():
            await asyncio.wait({self._task}, timeout=timeout)

    async def aclose(self) -> None:
        """Stop searching for good."""
        self._due_at = self._fresh_for = math.inf
        if self._task:
            self._task.cancel()
        await self.wait(None)

    async def _run(self) -> None:
        try:
            await self._search()
        except Exception as error:  # noqa: BLE001 - raised by the requests that find no server
            self.failure = failure_of(error)
        else:
            self.failure = None
        self._due_at = clock.now() + self._fresh_for
