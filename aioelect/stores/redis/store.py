"""`RedisStore`, and the store that stands behind a plain client."""

from collections.abc import Sequence
from contextlib import AbstractContextManager
from weakref import WeakKeyDictionary

from redis.asyncio import Redis, RedisCluster

from aioelect._core.store import Claim, Granted, Held, Hint, Holder, Locking
from aioelect._util import validation
from aioelect.stores.redis.connections import Connections
from aioelect.stores.redis.errors import checked
from aioelect.stores.redis.keys import Layout
from aioelect.stores.redis.locks import AnyPermit, Locks
from aioelect.stores.redis.replicas import Replicas
from aioelect.stores.redis.script_registry import WRITE_RECORD, ScriptRegistry


class RedisStore:
    """Locks in Redis or Valkey. Unless you want replicas to confirm them, you can pass your client instead.

    It uses the address and credentials of your client, but opens connections of its own. An acquisition that isn't
    confirmed is retried while `wait` lasts; then it is undone, and raises `StoreUnavailable`. Renewals and releases
    wait for no confirmation, and a failover may still promote a replica that hasn't heard of a lock.

    Args:
        client: a `redis.asyncio.Redis`, also from `Sentinel.master_for()`, or a `redis.asyncio.RedisCluster`.
        prefix: what the keys begin with.
        min_replicas: how many replicas must confirm a lock before it counts (WAIT).
        fsync: the lock must also be on the disk of the master and of those replicas (WAITAOF). Needs Redis 7.2 and
            `appendonly yes`. With `appendfsync everysec`, use a ttl of at least 10 s.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> async with FencedLock(RedisStore(redis, prefix="shop"), "stock"):
        ...     print(await redis.exists("shop:{stock}"))
        1
    """

    def __init__(
        self, client: Redis | RedisCluster, *, prefix: str = "aioelect", min_replicas: int = 0, fsync: bool = False
    ) -> None:
        validation.integer("min_replicas", min_replicas, minimum=0, maximum=1000)
        self._connections = Connections(client)
        self._layout = Layout(validation.name("prefix", prefix), self._connections.db)
        self._scripts = ScriptRegistry(self._connections)
        self._replicas = Replicas(Connections(client), min_replicas, fsync=fsync) if min_replicas or fsync else None
        self._locks = Locks(self._connections, self._scripts, self._layout, self._replicas)

    def __repr__(self) -> str:
        return f"<RedisStore prefix={self._layout.prefix!r}>"

    @property
    def connections(self) -> Connections:
        """For other parts of aioelect that talk to the same servers. Not a stable interface."""
        return self._connections

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        return await self._locks.acquire(claim, 0, queue=queue, timeout=timeout)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        return await self._locks.renew(claim, timeout=timeout)

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`."""
        return await self._locks.release(claim, 0, again=again, keep=keep, timeout=timeout)

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`."""
        return await self._locks.holder(name, timeout=timeout)

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._locks.watch(name, 0, hint, waiter)

    async def aclose(self) -> None:
        """See `Store`."""
        await self._connections.aclose()
        if self._replicas:
            await self._replicas.aclose()

    def any_permit(self, permits: int) -> Locking:
        """See `PermitStore`."""
        return AnyPermit(self._locks, permits)

    async def names(self, *, timeout: float) -> Sequence[str]:
        """See `ListingStore`."""
        keys = await self._connections.scan(self._layout.pattern(), timeout=timeout)
        return sorted(name for key in keys if (name := self._layout.name_of(key)))

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        """See `RecordStore`."""
        key = self._layout.record(name)
        (reply,) = map(checked, await self._connections.execute(key, ("GET", key), timeout=timeout))
        # Even a damaged record has to compare equal when it comes back as `expected`.
        return reply.decode(errors="surrogateescape") if isinstance(reply, bytes) else None

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        """See `RecordStore`."""
        key = self._layout.record(name)
        texts = (text.encode(errors="surrogateescape") for text in (value, expected) if text is not None)
        reply = await self._scripts.run(WRITE_RECORD, (key,), (self._layout.channel(key), *texts), timeout=timeout)
        return checked(reply) == 1

    def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
        """See `RecordStore`."""
        return self._connections.watch(self._layout.channel(self._layout.record(name)), hint)


_stores: WeakKeyDictionary[object, dict[str, RedisStore]] = WeakKeyDictionary()


def store_for(client: Redis | RedisCluster, prefix: str) -> RedisStore:
    """Return the store that all locks of a client share."""
    stores = _stores.setdefault(_pool_of(client), {})
    return stores.get(prefix) or stores.setdefault(prefix, RedisStore(client, prefix=prefix))


def stores_of(client: Redis | RedisCluster) -> list[RedisStore]:
    """Return the stores that `store_for` has made for a client."""
    return list(_stores.get(_pool_of(client), {}).values())


def _pool_of(client: Redis | RedisCluster) -> object:
    # Some services make a client for each request, around one pool.
    return client.connection_pool if isinstance(client, Redis) else client
