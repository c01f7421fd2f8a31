"""Multi-server Redis deployments (replication, Sentinel and Cluster), with timeouts that are short enough for tests.

They are set up with ordinary commands, so they need no redis-cli, and work with Redis 6.2.
"""

from contextlib import ExitStack
from typing import Any, Self

import redis
from redis.asyncio import Redis, RedisCluster, Sentinel
from redis.asyncio.cluster import ClusterNode

from support.servers import Server, ServerFailed
from support.wait import eventually, eventually_sync

SLOTS = 16384
NEVER = 3_600_000  # for `fail_over_after()`


def start_replica_of(master: Server, version: str | None = None, **settings: Any) -> Server:
    """Start a replica, and wait until it is in sync. The caller must close it. The default version is the master's."""
    replica = Server(version=version or master.version, replicaof=f"127.0.0.1 {master.port}", **settings)
    replica.start()
    eventually_sync(lambda: _in_sync(replica), timeout=15)
    return replica


def _in_sync(replica: Server) -> bool:
    return replica.info("replication").get("master_link_status") == "up"


class _Group:
    """Servers that start and end together."""

    def __init__(self) -> None:
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as undo:
            undo.push(self._stack)
            self._start()
            undo.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def _start(self) -> None:
        raise NotImplementedError

    def _add(self, server: Server) -> Server:
        self._stack.callback(server.close)
        return server


class SentinelGroup(_Group):
    """One master, one replica and three sentinels. Starting them blocks for one to three seconds.

    To cause a failover, kill or pause `master`, and then `await promoted()`. That takes about two seconds.
    """

    name = "main"

    def __init__(self, version: str | None = None, *, successor: str | None = None, **settings: Any):
        super().__init__()
        self._version, self._successor, self._settings = version, successor, settings
        self.master: Server
        self.replica: Server
        self.sentinels: list[Server] = []

    def sentinel(self, **options: Any) -> Sentinel:
        """Create a redis-py Sentinel client. Call its `master_for(group.name)` to get a client for the master."""
        addresses = [("127.0.0.1", sentinel.port) for sentinel in self.sentinels]
        return Sentinel(addresses, **options)  # type: ignore[no-untyped-call,unused-ignore]  # untyped in redis-py

    def client(self, **options: Any) -> Redis:
        """Create a client for the master."""
        client: Redis = self.sentinel().master_for(self.name, **options)
        return client

    def fail_over_after(self, milliseconds: int) -> None:
        """Set how long the master must be unresponsive before it is replaced."""
        for sentinel in self.sentinels:
            sentinel.call("SENTINEL", "SET", self.name, "down-after-milliseconds", milliseconds)

    async def promoted(self, timeout: float = 20.0) -> Server:
        """Wait until all running sentinels report that the replica is the new master, and return that server."""
        await eventually(
            lambda: all(self._has_moved(sentinel) for sentinel in self.sentinels if sentinel.running), timeout
        )
        return self.replica

    def _start(self) -> None:
        self.master = self._add(Server(version=self._version, **self._settings))
        self.master.start()
        self.replica = self._add(start_replica_of(self.master, self._successor, **self._settings))
        lines = (
            f"sentinel monitor {self.name} 127.0.0.1 {self.master.port} 2",
            f"sentinel down-after-milliseconds {self.name} 1000",
            f"sentinel failover-timeout {self.name} 3000",
        )
        for _ in range(3):
            sentinel = self._add(Server(*lines, version=self._version, mode="sentinel"))
            sentinel.start()
            self.sentinels.append(sentinel)
        # Sentinels find each other through the master, every two seconds.
        eventually_sync(lambda: all(self._knows_all(sentinel) for sentinel in self.sentinels), timeout=20)

    def _master_state(self, sentinel: Server) -> dict[bytes, bytes]:
        words = sentinel.call("SENTINEL", "master", self.name)
        return dict(zip(words[::2], words[1::2], strict=True))

    def _knows_all(self, sentinel: Server) -> bool:
        state = self._master_state(sentinel)
        return (state[b"flags"], state[b"num-slaves"], state[b"num-other-sentinels"]) == (b"master", b"1", b"2")

    def _has_moved(self, sentinel: Server) -> bool:
        # Clients reject a master that has other flags, for example while it is down or still being promoted.
        state = self._master_state(sentinel)
        return (state[b"flags"], int(state[b"port"])) == (b"master", self.replica.port)


class Cluster(_Group):
    """Three masters, and a replica of the first master. Starting them blocks for two to four seconds."""

    def __init__(self, version: str | None = None, **settings: Any):
        super().__init__()
        self._version = version
        self._settings: dict[str, Any] = {
            "cluster_enabled": "yes",
            "cluster_node_timeout": 1000,
            # Allow a failover regardless of the age of the replica's data, because tests kill masters soon after
            # startup.
            "cluster_replica_validity_factor": 0,
            **settings,
        }
        self.masters: list[Server] = []
        self.replica: Server

    @property
    def nodes(self) -> list[Server]:
        """The three masters and the replica."""
        return [*self.masters, self.replica]

    def client(self, **options: Any) -> RedisCluster:
        """Create a redis-py cluster client. Use it with `async with`."""
        nodes = [ClusterNode("127.0.0.1", node.port) for node in self.nodes]
        return RedisCluster(startup_nodes=nodes, **options)

    def owner(self, key: str) -> Server:
        """Return the node that currently serves a key."""
        slot = int(self._any().call("CLUSTER", "KEYSLOT", key))
        for first, last, master, *_ in self._any().call("CLUSTER", "SLOTS"):
            if first <= slot <= last:
                return next(node for node in self.nodes if node.port == master[1])
        raise LookupError(f"no node serves slot {slot}")

    def key_on(self, node: Server, pattern: str = "{%d}") -> str:
        """Return a key or lock name that the node serves, by trying successive numbers in `pattern`."""
        return next(key for key in (pattern % n for n in range(10_000)) if self.owner(key) is node)

    def fail_over_after(self, milliseconds: int) -> None:
        """Set how long a node must be unresponsive before it counts as failed."""
        for node in self.nodes:
            node.call("CONFIG", "SET", "cluster-node-timeout", milliseconds)

    async def promoted(self, timeout: float = 20.0) -> Server:
        """Wait until the replica has replaced the first master, and all running nodes report a healthy cluster."""
        await eventually(
            lambda: (
                self.replica.info("replication")["role"] == "master"
                and all(self._healthy(node) for node in self.nodes if node.running)
            ),
            timeout,
        )
        return self.replica

    def _start(self) -> None:
        servers = [self._add(Server(version=self._version, **self._settings)) for _ in range(4)]
        for server in servers:
            server.start()
        self.masters, self.replica = servers[:3], servers[3]
        for number, master in enumerate(self.masters):
            # Not ADDSLOTSRANGE: Redis 6.2 doesn't have it.
            master.call("CLUSTER", "ADDSLOTS", *range(number * SLOTS // 3, (number + 1) * SLOTS // 3))
            master.call("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for server in servers[1:]:
            server.call("CLUSTER", "MEET", "127.0.0.1", servers[0].port)
        eventually_sync(lambda: all(self._known(server) == 4 for server in servers), timeout=20)
        first = self.masters[0].call("CLUSTER", "MYID")
        # So far, the replica may know the first master only through gossip, so the command is retried.
        eventually_sync(lambda: self._replicates(first), timeout=20)
        eventually_sync(lambda: _in_sync(self.replica) and all(map(self._sees_replica, servers)), timeout=20)
        eventually_sync(lambda: all(self._healthy(server) for server in servers), timeout=20)
        for server in servers:
            self._wait_for_pubsub(server)

    def _wait_for_pubsub(self, node: Server) -> None:
        """Wait until Pub/Sub works. A new cluster reports that it is healthy shortly before it forwards messages."""
        silent = {str(other.port).encode(): other for other in self.nodes}
        client: Any = redis.Redis("127.0.0.1", node.port)
        with client, client.pubsub() as subscription:
            subscription.subscribe("hello")

            def received_from_all() -> bool:
                for port, other in silent.items():
                    other.call("PUBLISH", "hello", port)
                while message := subscription.get_message(timeout=0.01):
                    silent.pop(message["data"], None)
                return not silent

            eventually_sync(received_from_all, timeout=20)

    def _any(self) -> Server:
        return next(node for node in self.nodes if node.running)

    def _known(self, node: Server) -> int:
        return int(self._cluster_info(node)["cluster_known_nodes"])

    def _healthy(self, node: Server) -> bool:
        return self._cluster_info(node)["cluster_state"] == "ok"

    def _sees_replica(self, node: Server) -> bool:
        text: bytes = node.call("CLUSTER", "NODES")
        return text.count(b"slave ") == 1 and b"handshake" not in text

    def _replicates(self, master_id: bytes) -> bool:
        try:
            self.replica.call("CLUSTER", "REPLICATE", master_id)
        except ServerFailed:
            return False
        return True

    @staticmethod
    def _cluster_info(node: Server) -> dict[str, str]:
        text: str = node.call("CLUSTER", "INFO").decode()
        return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)
