"""Fixtures for tests of services that use aioelect. They are synchronous, so they work with any async plugin.

pytest loads this module in every project that has aioelect installed. That is why it lies beside the package, and
imports aioelect and redis only when a test asks for a fixture. It has no asserts: PYTEST_DONT_REWRITE.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redis.asyncio import Redis

    from aioelect.stores import MemoryStore


@pytest.fixture
def aioelect_store() -> MemoryStore:
    """An empty store in memory. Pass it wherever a Redis client goes."""
    from aioelect.stores import MemoryStore  # noqa: PLC0415

    return MemoryStore()


@pytest.fixture
def aioelect_redis(aioelect_redis_url: str) -> Redis:
    """A redis.asyncio client for a real server that is empty. It keeps no connection open and needs no closing."""
    from redis.asyncio import Connection, ConnectionPool, Redis  # noqa: PLC0415

    class Pool(ConnectionPool):
        """Closes each connection after use: an idle one would stay open in the test's event loop."""

        async def release(self, connection: Connection) -> None:  # type: ignore[override,unused-ignore]
            await connection.disconnect()
            await super().release(connection)

    return Redis(connection_pool=Pool.from_url(aioelect_redis_url))


@pytest.fixture
def aioelect_redis_url(_aioelect_server: str) -> str:
    """The URL of the embedded server, emptied for this test. Override it to use a server of your own."""
    from redis import Redis  # noqa: PLC0415

    with Redis.from_url(_aioelect_server) as redis:
        redis.flushall()
    return _aioelect_server


@pytest.fixture(scope="session")
def _aioelect_server() -> Iterator[str]:
    from aioelect.testing._embedded import embedded_server  # noqa: PLC0415

    with embedded_server() as url:
        yield url
