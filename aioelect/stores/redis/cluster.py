"""A Redis Cluster. redis-py maps the slots; we follow redirections, since its client would also retry."""

import asyncio
import random
import weakref
from collections.abc import Callable, Sequence

from redis.asyncio.cluster import ClusterNode, NodesManager, RedisCluster
from redis.crc import key_slot
from redis.exceptions import ClusterDownError

from aioelect._util import clock
from aioelect.errors import StoreUnavailable
from aioelect.stores.redis.connector import Address, Connector
from aioelect.stores.redis.errors import Failure, checked, failed
from aioelect.stores.redis.lookup import Lookup, first_answer
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.router import Router

_REDIRECTIONS = 5


class Seeds:
    """The nodes to ask for the map of slots. They outlast idle connections, since nodes may be replaced meanwhile."""

    def __init__(self, client: RedisCluster) -> None:
        self._client = weakref.ref(client)  # the client is the key under which its store is cached
        self._first = self._of_client()
        self._latest: set[Address] = set()

    def addresses(self) -> set[Address]:
        """Return the first nodes, the latest that we have seen, and those that the user's client knows now."""
        return self._first | self._latest | self._of_client()

    def update(self, addresses: set[Address]) -> None:
        """Remember the nodes of a new map."""
        self._latest = addresses

    def _of_client(self) -> set[Address]:
        client = self._client()
        nodes = [] if client is None else [*client.nodes_manager.startup_nodes.values(), *client.get_nodes()]
        return {(node.host, int(node.port)) for node in nodes}


class ClusterRouter(Router):
    """Sends each request to the master of its slot, and fetches the map anew when a node fails or redirects."""

    def __init__(self, connector: Connector, seeds: Seeds, remap: Callable[[Address], Address] | None) -> None:
        super().__init__(connector)
        self._seeds = seeds
        self._remap = remap or (lambda address: address)
        self._owners: dict[int, Address] = {}
        self._asked: list[ClusterNode] = []  # whose connections may be open, if a lookup was cancelled
        self._lookup = Lookup(self._map_slots, fresh_for=0.25)

    async def execute(self, key: str, commands: Sequence[Command], timeout: float) -> list[object]:
        """Send commands to the master of `key`. A command that is redirected is sent again with all that follow it."""
        deadline, slot = clock.now() + timeout, key_slot(key.encode())
        address = self._owners.get(slot) or await self._look_up_owner(slot, timeout)
        asking = False
        replies: list[object] = []
        for _ in range(_REDIRECTIONS):
            remaining = commands[len(replies) :]
            for reply in await self._send(address, key, remaining, deadline - clock.now(), asking=asking):
                if isinstance(reply, Failure) and reply.reason in ("moved", "ask"):
                    address, asking = self._target(reply, address), reply.reason == "ask"
                    break
                replies.append(reply)
            else:
                return replies
        raise Failure("tryagain", "the nodes redirect in a circle").error(key)

    async def masters(self, timeout: float) -> Sequence[Address]:
        """Fetch the map of slots, and return the masters in it."""
        self._lookup.start()
        await self._lookup.wait(timeout)
        if not self._owners:
            raise (self._lookup.failure or Failure("timeout", "no node has sent the map of slots")).error()
        return sorted(set(self._owners.values()))

    async def aclose(self) -> None:
        """Close all connections for good."""
        await super().aclose()
        await self._lookup.aclose()
        await self._disconnect(self._asked.copy())

    async def _look_up_owner(self, slot: int, timeout: float) -> Address:
        masters = await self.masters(timeout)
        return self._owners.get(slot, masters[0])  # if nobody serves the slot, any node will say so

    async def _send(
        self, address: Address, key: str, commands: Sequence[Command], timeout: float, *, asking: bool
    ) -> list[object]:
        if asking:
            commands = [part for command in commands for part in (("ASKING",), command)]
        try:
            replies = await self.pipeline(address).send(commands, timeout)
        except StoreUnavailable:
            self._lookup.start()
            raise
        if any(failed(reply, "moved", "clusterdown") for reply in replies):
            self._lookup.start()
        if asking:
            checked(replies[0], key)
            return replies[1::2]
        return replies

    def _target(self, redirection: Failure, asked: Address) -> Address:
        # For example "3999 127.0.0.1:6381". Without a host, it is that of the node that answered.
        host, _, port = redirection.detail.split()[-1].rpartition(":")
        return self._remap((host or asked[0], int(port)))

    async def _map_slots(self) -> None:
        addresses = sorted(self._seeds.addresses())
        random.shuffle(addresses)  # a node that is cut off has an old map
        _, manager = await first_answer(addresses, self._ask_for_map)
        nodes = {name: (node.host, int(node.port)) for name, node in manager.nodes_cache.items()}
        self._seeds.update(set(nodes.values()))
        self._owners = {slot: nodes[serving[0].name] for slot, serving in manager.slots_cache.items()}

    async def _ask_for_map(self, address: Address) -> NodesManager:
        options = self._connector.pool_options()
        node = ClusterNode(*address, **options)
        manager = NodesManager(
            [node], require_full_coverage=False, connection_kwargs=options, address_remap=self._remap
        )
        self._asked.append(node)
        try:
            await manager.initialize()
        finally:
            await self._disconnect([node])
        if not manager.slots_cache:
            raise ClusterDownError("the node knows no slots")  # type: ignore[no-untyped-call,unused-ignore]
        return manager

    async def _disconnect(self, nodes: list[ClusterNode]) -> None:
        await asyncio.gather(*(node.disconnect() for node in nodes), return_exceptions=True)
        self._asked = [node for node in self._asked if not any(node is closed for closed in nodes)]
