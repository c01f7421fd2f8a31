"""pytest fixtures for services that use aioelect. They are synchronous, so they work with any async test plugin.

pytest loads this module in every project that has aioelect installed. To keep that fast, the module is outside the
package, and imports aioelect and redis only when a test requests a fixture. The following marker stops pytest from
rewriting the module's assert statements: PYTEST_DONT_REWRITE.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redis.asyncio import Redis

    from aioelect.stores import MemoryStore

pytest.register_assert_rewrite("aioelect.testing._contract")  # a failure then shows the values that were compared


@pytest.fixture
def aioelect_store() -> MemoryStore:
    """An empty in-memory store. Pass it wherever a store or a Redis client is accepted."""
    from aioelect.stores import MemoryStore  # noqa: PLC0415

    return MemoryStore()


@pytest.fixture
def aioelect_redis(aioelect_redis_url: str) -> Redis:
    """A redis.asyncio client for a real, empty server. It keeps no connections open, so you don't need to close it."""
    from redis.asyncio import Connection, ConnectionPool, Redis  # noqa: PLC0415

    class Pool(ConnectionPool):
        """Closes each connection after use, because an idle connection would outlive the test's event loop."""

        async def release(self, connection: Connection) -> None:  # type: ignore[override,unused-ignore]
            await connection.disconnect()
            await super().release(connection)

    return Redis(connection_pool=Pool.from_url(aioelect_redis_url))


@pytest.fixture
def aioelect_redis_url(_aioelect_server: str) -> str:
    """The URL of a temporary Valkey server, which is emptied before each test.

    Override this fixture to use your own server.
    """
    from redis import Redis  # noqa: PLC0415

    with Redis.from_url(_aioelect_server) as redis:
        redis.flushall()
    return _aioelect_server


@pytest.fixture(scope="session")
def _aioelect_server() -> Iterator[str]:
    from aioelect.testing._embedded import embedded_server  # noqa: PLC0415

    with embedded_server() as server:
        yield server.url
