"""Waiting until replicas, or the disk, have a lock."""

from aioelect.stores.redis.connections import Connections
from aioelect.stores.redis.errors import Failure, checked
from aioelect.stores.redis.pipeline import Command
from aioelect.stores.redis.script_registry import RENEW

_LAG = 0.25  # the server notices up to 0.1 s late that the time for WAIT is over, and its reply has to travel


class Replicas:
    """Confirms locks. It needs connections of its own, since WAIT holds up all commands behind it."""

    def __init__(self, connections: Connections, count: int, *, fsync: bool) -> None:
        self._connections = connections
        self._count = count
        self._wait: Command = ("WAITAOF", 1, count) if fsync else ("WAIT", count)

    async def confirm(self, key: str, value: str, ttl_ms: int, *, timeout: float) -> None:
        """Raise StoreUnavailable unless the lock is confirmed in time."""
        renew = "EVAL", RENEW.source, 1, key, value, ttl_ms  # WAIT covers only what its own connection has written
        patience = max(1, int(1000 * max(timeout / 2, timeout - _LAG)))  # 0 would mean forever
        replies = await self._connections.execute(key, renew, (*self._wait, patience), timeout=timeout)
        held, reply = map(checked, replies)
        saved, count = reply if isinstance(reply, list) else (1, reply)
        if held != 1:
            raise Failure("timeout", "the lock was gone before it was confirmed").error()
        if not saved:
            raise Failure("timeout", "the lock isn't on its disk yet").error()
        if not isinstance(count, int) or count < self._count:
            raise Failure("noreplicas", f"{count} of {self._count} confirmed the lock").error()

    async def aclose(self) -> None:
        """Close the connections of the running event loop."""
        await self._connections.aclose()
