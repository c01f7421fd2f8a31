"""Tests that you can copy for your own application. They use a memory store and SQLite instead of servers.

They need pytest-asyncio with `asyncio_mode = "auto"`.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from httpx import ASGITransport, AsyncClient
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from aioelect.fencing import PostgresGuard
from aioelect.testing import MemoryStore
from examples.fastapi_app import Base, Order, app, get_sessions, get_store

Sessions = async_sessionmaker[AsyncSession]


@pytest.fixture
async def sessions(tmp_path: Path) -> AsyncIterator[Sessions]:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield async_sessionmaker(engine)
    await engine.dispose()


@pytest.fixture
async def client(sessions: Sessions) -> AsyncIterator[AsyncClient]:
    store = MemoryStore()
    app.dependency_overrides = {get_store: lambda: store, get_sessions: lambda: sessions}
    async with AsyncClient(transport=ASGITransport(app), base_url="http://shop") as client:
        yield client
    app.dependency_overrides = {}


async def test_concurrent_payments_pay_an_order_only_once(client: AsyncClient) -> None:
    await client.post("/orders?total=100")

    responses = await asyncio.gather(*(client.post("/orders/1/pay?amount=100") for _ in range(3)))

    assert sorted(response.status_code for response in responses) == [200, 400, 400]


async def test_payment_with_a_stale_token_is_rejected(client: AsyncClient, sessions: Sessions) -> None:
    await client.post("/orders?total=100")
    await PostgresGuard(sessions).admit("order:1", 1000)  # simulates a write by a newer holder

    response = await client.post("/orders/1/pay?amount=100")

    assert response.status_code == 503
    async with sessions() as session:
        assert (await session.get_one(Order, 1)).due == 100
