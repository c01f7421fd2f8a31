"""Connections to a Redis Cluster: each request goes to the node that serves the hash slot of the name.

Any node can give the map of slots. It is requested on first use, and again when a node redirects or fails. A call
follows redirections within its own limit. If a node fails, so does the call; the next try uses the new map.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Hashable
from time import monotonic

from redis.asyncio import RedisCluster
from redis.crc import key_slot

from aioelect._claim.loop import spawn
from aioelect._errors import StoreError
from aioelect._stores.failure import STORE_CLOSED, Failure, timed_out
from aioelect._stores.redis.connection import Connection, RawConnection
from aioelect._stores.redis.connections import Connections
from aioelect._stores.redis.errors import ErrorReply
from aioelect._stores.redis.settings import KNOWN, Settings
from aioelect._stores.redis.wire import Request, packed
from aioelect._stores.resources import discard_task

Address = tuple[str, int]

_NOWHERE = ("", 0)
_HOPS = 5  # redirections per call: a resharding may need several, but a circle must end
_ASK_LIMIT = 1.0  # seconds for one node to give the map of slots
_ASKING = packed((b"ASKING",))
_ASK_AT_ONCE = 2  # nodes, so that one that hangs does not delay the answer of another


class ClusterOrigin:
    """A cluster: the nodes that the client knows, and the settings to reach them."""

    def __init__(self, redis: RedisCluster) -> None:
        settings = dict(redis.connection_kwargs)
        connection_class = settings.pop("connection_class")
        if getattr(settings.get("redis_connect_func"), "__self__", None) is redis:
            del settings["redis_connect_func"]  # it sends READONLY, which is for reading from replicas
        self.seeds = _known_nodes(redis)
        self.address: Hashable = ("cluster", tuple(self.seeds))
        self.remap: Callable[[Address], Address] = redis.nodes_manager.address_remap or (lambda address: address)
        self.settings = Settings(connection_class, settings)
        self.key: Hashable = (self.address, self.settings.key)
        self.db = self.settings.db

    def at(self, host: str, port: int) -> Settings:
        """Return the settings to reach one node."""
        return self.settings.at(*self.remap((host, port)))

    def open(self) -> tuple[ClusterRoute, Callable[[], RawConnection]]:
        """Return the connections, none of them open yet, and a function that makes one for the subscription."""
        route = ClusterRoute(self)
        return route, route.make_any


def cluster_origin_of(redis: RedisCluster) -> ClusterOrigin:
    """Return the origin of a client: always the same one, although the client gets to know more nodes."""
    origin: ClusterOrigin | None = getattr(redis, KNOWN, None)
    if origin is None:
        origin = ClusterOrigin(redis)
        setattr(redis, KNOWN, origin)
    origin.seeds = _known_nodes(redis)
    return origin


def _known_nodes(redis: RedisCluster) -> list[Address]:
    manager = redis.nodes_manager
    nodes = {**manager.startup_nodes, **manager.nodes_cache}
    return sorted({(str(node.host), int(node.port)) for node in nodes.values()})


class ClusterRoute:
    """The connections to the nodes of one cluster, in one event loop."""

    def __init__(self, origin: ClusterOrigin) -> None:
        self._origin = origin
        self._known = origin.seeds
        self._owners: dict[int, Address] = {}
        self._nodes: dict[Address, Connections] = {}
        self._refreshing: asyncio.Task[None] | None = None
        self._turn = random.randrange(1000)
        self._closed = False

    def ready(self, name: bytes, /) -> Connection | None:
        """Return the connection to a name's node if it can take a request at once. If None, call `exchange`."""
        # The keys have the name in braces, so this is also their slot.
        node = self._nodes.get(self._owners.get(key_slot(name), _NOWHERE))
        return None if node is None else node.ready(name)

    async def exchange(self, key: bytes, request: Request, deadline: float, /) -> list[object]:
        """Send commands to the node that serves the key, follow redirections, and return the replies."""
        slot = key_slot(key)
        address = await self._owner(slot, deadline)
        asking = False
        for _ in range(_HOPS):
            try:
                node = self._node(address)
                asked = tuple(part for command in request for part in (*_ASKING, command)) if asking else request
                replies = await node.exchange(key, asked, deadline)
            except StoreError:
                self._refresh()  # another node may serve the slot now
                raise
            if asking:
                # If ASKING is refused, return that error: without ASKING, the nodes would redirect in a circle.
                replies = replies[:1] if isinstance(replies[0], ErrorReply) else replies[1::2]
            match replies[0]:
                case ErrorReply(code="MOVED", text=text):
                    address = self._owners[slot] = self._target(text, address)
                    self._refresh()
                    asking = False
                case ErrorReply(code="ASK", text=text):
                    address = self._target(text, address)
                    asking = True
                case ErrorReply(code="CLUSTERDOWN"):
                    self._refresh()
                    return replies
                case _:
                    return replies
        raise Failure("moved", "the nodes of the cluster redirect in a circle").error()

    async def nodes(self, deadline: float) -> list[Connections]:
        """Return the nodes that serve any slots, for commands that are about no key."""
        await self._owner(0, deadline)
        return [self._node(address) for address in sorted(set(self._owners.values()))]

    def drop(self, key: bytes, /) -> None:
        """Retire the connections to a key's node. The next call looks the node up again: it may have been replaced."""
        if address := self._owners.get(key_slot(key)):
            self._node(address).drop(key)
        self._refresh()

    async def aclose(self) -> None:
        """Close all connections."""
        self._closed = True
        if self._refreshing is not None:
            self._refreshing.cancel()
            await asyncio.wait([self._refreshing])
        await asyncio.gather(*(node.aclose() for node in self._nodes.values()))

    def abandon(self) -> None:
        """Drop everything without any warnings, since the event loop will never run again."""
        if self._refreshing is not None:
            discard_task(self._refreshing)
        for node in self._nodes.values():
            node.abandon()

    def make_any(self) -> RawConnection:
        """Return a new connection to any node: each one delivers the messages that are published on the others."""
        nodes = sorted(set(self._owners.values())) or self._known
        self._turn += 1  # another node each time, since the last one may be down
        return self._origin.settings.at(*nodes[self._turn % len(nodes)]).maker()()

    def _node(self, address: Address) -> Connections:
        if self._closed:
            raise STORE_CLOSED.error()
        if address not in self._nodes:
            self._nodes[address] = Connections(self._origin.settings.at(*address).maker(), self._refresh)
        return self._nodes[address]

    async def _owner(self, slot: int, deadline: float) -> Address:
        if slot not in self._owners:
            limit = deadline - monotonic()
            await asyncio.wait([self._refresh()], timeout=limit)
            if slot not in self._owners:
                if monotonic() >= deadline:
                    raise timed_out(limit, "no map of the cluster").error()
                raise Failure("clusterdown", "no node of the cluster could say who serves the hash slot").error()
        return self._owners[slot]

    def _target(self, redirection: str, asked: Address) -> Address:
        # For example "3999 127.0.0.1:6381". If there is no host, it is that of the node that answered.
        host, _, port = redirection.rpartition(" ")[2].rpartition(":")
        return self._origin.remap((host or asked[0], int(port)))

    # -- the map of slots -------------------------------------------------------------------------------------------

    def _refresh(self) -> asyncio.Task[None]:
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = spawn(self._ask_around(), "cluster")
        return self._refreshing

    async def _ask_around(self) -> None:
        candidates = random.sample(self._known, len(self._known))
        for first in range(0, len(candidates), _ASK_AT_ONCE):
            asked = [spawn(self._ask(node), "cluster node") for node in candidates[first : first + _ASK_AT_ONCE]]
            try:
                for answer in asyncio.as_completed(asked):
                    if owners := await answer:
                        self._take(owners)
                        return
            finally:
                for task in asked:
                    task.cancel()

    async def _ask(self, address: Address) -> dict[int, Address]:
        """Ask one node for the map of slots; return an empty one if it gives none."""
        deadline = monotonic() + _ASK_LIMIT
        try:
            (reply,) = await self._node(address).exchange(b"", packed((b"CLUSTER", b"SLOTS")), deadline)
        except StoreError:
            return {}
        owners: dict[int, Address] = {}
        for part in reply if isinstance(reply, list) else ():
            match part:
                case [int(start), int(end), [host, int(port), *_], *_]:
                    # A node that does not know its own address leaves it out.
                    name = host.decode() if isinstance(host, bytes) and host not in (b"", b"?") else address[0]
                    owners |= dict.fromkeys(range(start, end + 1), self._origin.remap((name, port)))
        return owners

    def _take(self, owners: dict[int, Address]) -> None:
        self._owners = owners
        serving = set(owners.values())
        self._known = sorted(serving.union(self._origin.seeds))
        for address in [address for address in self._nodes if address not in serving]:
            self._nodes.pop(address).drop(b"")  # its connections close after the last call
