"""Opens the store of `--store` for the duration of a command."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from redis.asyncio import Redis, RedisCluster

from aioelect import ConfigurationError, aclose, stores
from aioelect.stores.redis import url as redis_url


@asynccontextmanager
async def open_store(url: str, prefix: str | None = None) -> AsyncIterator[stores.Store]:
    """Yield the store at a URL, and close its connections afterwards."""
    store = stores.from_url(url, prefix=prefix)
    try:
        yield store
    finally:
        await aclose(store)


@asynccontextmanager
async def open_redis(url: str) -> AsyncIterator[Redis | RedisCluster]:
    """Yield a client for the Redis at a URL, and close it afterwards."""
    if url.partition("://")[0] not in redis_url.SCHEMES:
        raise ConfigurationError("this command works only on Redis", reason="store")
    redis = redis_url.client_from_url(url)
    try:
        yield redis
    finally:
        await redis.aclose()
