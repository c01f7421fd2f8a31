"""aioelect and the other libraries, with default settings. Only the pool size is tuned, in favour of the others."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache

import coredis
import coredis.patterns.lock
import pottery
import redis
import redis_lock
from redis.asyncio import BlockingConnectionPool, Redis

import aioelect

if sys.version_info >= (3, 12):
    from grelmicro.coordination import Lock as GrelmicroLock
    from grelmicro.providers.redis import RedisProvider

MakeLock = Callable[[str, int], AbstractAsyncContextManager[object]]  # takes a name and a ttl
Connected = AbstractAsyncContextManager[MakeLock]

HOST = "127.0.0.1"
TTL = 15
_CONNECTIONS = 50  # with 1,000 tasks, redis-py is faster with 50 than with 10, 20, 100 or no limit


def _client(port: int, tasks: int) -> Redis:
    if tasks <= _CONNECTIONS:
        return Redis(host=HOST, port=port)
    return Redis.from_pool(BlockingConnectionPool(host=HOST, port=port, max_connections=_CONNECTIONS, timeout=None))


@asynccontextmanager
async def _aioelect(port: int, tasks: int) -> AsyncIterator[MakeLock]:
    async with _client(port, tasks) as client:
        yield lambda name, ttl: aioelect.FencedLock(client, name, ttl=ttl)


@asynccontextmanager
async def _redis_py(port: int, tasks: int) -> AsyncIterator[MakeLock]:
    async with _client(port, tasks) as client:
        yield lambda name, ttl: client.lock(name, timeout=ttl)


@asynccontextmanager
async def _coredis(port: int, _tasks: int) -> AsyncIterator[MakeLock]:
    async with coredis.Redis(host=HOST, port=port, max_connections=_CONNECTIONS) as client:
        yield lambda name, ttl: coredis.patterns.lock.Lock(client, name, timeout=ttl)


@asynccontextmanager
async def _pottery(port: int, tasks: int) -> AsyncIterator[MakeLock]:
    async with _client(port, tasks) as client:
        yield lambda name, ttl: pottery.AIORedlock(key=name, masters={client}, auto_release_time=ttl)


@asynccontextmanager
async def _python_redis_lock(port: int, _tasks: int) -> AsyncIterator[MakeLock]:
    """python-redis-lock is synchronous, so an asyncio service has to call it in threads."""
    loop = asyncio.get_running_loop()
    with redis.Redis(host=HOST, port=port, socket_timeout=None) as client, ThreadPoolExecutor(_CONNECTIONS) as threads:

        @asynccontextmanager
        async def hold(name: str, ttl: int) -> AsyncIterator[None]:
            lock = redis_lock.Lock(client, name, expire=ttl)
            await loop.run_in_executor(threads, lock.acquire)
            yield
            await loop.run_in_executor(threads, lock.release)

        yield hold


LIBRARIES = {
    "aioelect": _aioelect,
    "redis-py": _redis_py,
    "coredis": _coredis,
    "pottery": _pottery,
    "python-redis-lock": _python_redis_lock,
}

if sys.version_info >= (3, 12):

    @asynccontextmanager
    async def _grelmicro(port: int, tasks: int) -> AsyncIterator[MakeLock]:
        async with _client(port, tasks) as client, RedisProvider.from_client(client).lock() as backend:
            # grelmicro's locks are meant to be declared once.
            yield cache(lambda name, ttl: GrelmicroLock(name, backend=backend, lease_duration=ttl))

    LIBRARIES["grelmicro"] = _grelmicro


def connect(library: str, port: int, tasks: int = 1) -> Connected:
    """Set up a library for the given number of concurrent tasks."""
    return LIBRARIES[library](port, tasks)
