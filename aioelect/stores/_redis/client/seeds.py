"""Remembers the nodes of a Redis Cluster."""

import weakref

from redis.asyncio.cluster import RedisCluster

from aioelect.stores._redis.client.connector import Address


class Seeds:
    """The nodes from which the slot map can be fetched.

    These addresses are kept when idle connections are closed. By the time of the next request, the nodes that the
    client was configured with may no longer exist.
    """

    def __init__(self, client: RedisCluster) -> None:
        self._client = weakref.ref(client)  # a strong reference would keep the cached store alive forever
        self._first = self._of_client()
        self._latest: set[Address] = set()

    def addresses(self) -> set[Address]:
        """Return the startup nodes, the nodes of the latest slot map, and the nodes that the user's client knows."""
        return self._first | self._latest | self._of_client()

    def update(self, addresses: set[Address]) -> None:
        """Remember the nodes of a new slot map."""
        self._latest = addresses

    def _of_client(self) -> set[Address]:
        client = self._client()
        nodes = [] if client is None else [*client.nodes_manager.startup_nodes.values(), *client.get_nodes()]
        # The manager forgets the configured nodes at its first use. Since redis-py 7, the client remembers them.
        nodes += getattr(client, "startup_nodes", ())
        return {(node.host, int(node.port)) for node in nodes}
