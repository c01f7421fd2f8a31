"""The printed code of docs/guides/fencing.md accepts only the writes of the newest holder."""

import asyncio
from collections.abc import AsyncIterator
from types import ModuleType
from unittest.mock import Mock

import asyncpg
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from aiohttp.typedefs import Handler
from httpx import ASGITransport, AsyncClient, HTTPStatusError
from redis.asyncio import Redis
from sqlalchemy import NullPool, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from aioelect import StaleToken
from aioelect.fencing import RedisGuard, fence_table_sql
from aioelect.fencing.http import headers
from support.commands import Shell
from support.guides import load_block, read_block
from support.postgres import execute
from support.servers import Server


@pytest.fixture
async def service(server: Server) -> AsyncIterator[ModuleType]:
    guide = load_block("fencing.md", "restock", {"redis://localhost": server.url})
    async with guide.redis:
        yield guide


def log_in(service: ModuleType) -> None:
    service.app.dependency_overrides[service.authenticate] = lambda: None


async def restock(service: ModuleType, qty: int, *, token: int) -> int:
    async with AsyncClient(transport=ASGITransport(service.app), base_url="http://shop") as client:
        response = await client.post("/stock", params={"qty": qty}, headers=headers(token))
    return response.status_code


async def test_stale_token_is_rejected(service: ModuleType) -> None:
    log_in(service)
    assert await restock(service, 95, token=34) == 200
    assert await restock(service, 120, token=33) == 409
    assert await service.redis.get("stock") == b"95"


async def test_burst_of_requests_leaves_the_newest_write(service: ModuleType) -> None:
    log_in(service)
    statuses = await asyncio.gather(*(restock(service, token, token=token) for token in range(1, 151)))
    assert set(statuses) <= {200, 409}
    assert await service.redis.get("stock") == b"150"


async def test_stranger_cannot_lock_out_the_holder(service: ModuleType) -> None:
    assert await restock(service, 0, token=1000) == 401
    log_in(service)
    assert await restock(service, 95, token=34) == 200


async def test_request_that_is_overtaken_after_the_check_is_rejected(
    service: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    admit = service.guard.admit

    async def admit_and_be_overtaken(resource: str, token: int) -> None:
        await admit(resource, token)
        await service.guard.set(34, "stock", 95)

    log_in(service)
    monkeypatch.setattr(service.guard, "admit", admit_and_be_overtaken)
    assert await restock(service, 120, token=33) == 409
    assert await service.redis.get("stock") == b"95"


async def test_holder_sends_its_token_and_stops_when_it_is_stale(service: ModuleType, server: Server) -> None:
    send_stock = load_block("fencing.md", "send_stock", {"redis://localhost": server.url}).send_stock
    log_in(service)
    async with AsyncClient(transport=ASGITransport(service.app), base_url="http://shop") as client:
        await send_stock(client, 95)
        await service.guard.get(2**62, "stock")
        with pytest.raises(HTTPStatusError, match="409"):
            await send_stock(client, 120)
    assert await service.redis.get("stock") == b"95"


async def test_aiohttp_service_accepts_only_the_newest_authenticated_holder(redis: Redis) -> None:
    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        return await handler(request) if request.query["user"] == "holder" else web.Response(status=401)

    app = web.Application()
    load_block("fencing.md", "set_up").set_up(app, RedisGuard(redis), authenticate)
    async with TestClient(TestServer(app)) as client:
        for user, token, status in [("stranger", 1000, 401), ("holder", 34, 200), ("holder", 33, 409)]:
            response = await client.post("/stock", params={"user": user, "qty": token}, headers=headers(token))
            assert response.status == status
    assert await redis.get("stock") == b"34"


async def test_read_without_a_row_lock_shuts_out_the_previous_holder(postgres: str) -> None:
    def fail_at_the_read(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        if statement.startswith("SELECT qty"):
            raise InterruptedError

    take_one = load_block("fencing.md", "take_one").take_one
    engine = create_async_engine(postgres.replace("postgresql", "postgresql+asyncpg", 1), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE stock AS SELECT 1 AS id, 100 AS qty, 0 AS fence_token"))
    await take_one(engine, Mock(token=33), 1)

    event.listen(engine.sync_engine, "before_cursor_execute", fail_at_the_read)
    with pytest.raises(InterruptedError):
        await take_one(engine, Mock(token=34), 1)
    event.remove(engine.sync_engine, "before_cursor_execute", fail_at_the_read)

    with pytest.raises(StaleToken):
        await take_one(engine, Mock(token=33), 1)
    async with engine.begin() as connection:
        assert await connection.scalar(text("SELECT qty FROM stock")) == 99


@pytest.mark.parametrize(
    ("text", "query", "expected"),
    [
        ("paid so far", "SELECT paid FROM orders", [(100,)]),
        ("max(number)", "SELECT number FROM invoices ORDER BY 1", [(1,), (2,)]),
        (".update(term", "SELECT qty, fence_token > 0 FROM stock", [(95, True)]),
    ],
    ids=["sqlalchemy", "transaction", "update"],
)
async def test_program_commits_its_writes_in_each_run(
    text: str, query: str, expected: object, shell: Shell, server: Server, postgres: str
) -> None:
    addresses = {"redis://localhost": server.url, "://localhost/app": postgres.removeprefix("postgresql")}
    for _ in range(2):
        program = shell.python("-c", read_block("fencing.md", text, addresses))
        assert await program.exited() == 0, program.out
    assert execute(postgres, query) == expected


async def test_refused_transfer_changes_no_account(server: Server, postgres: str) -> None:
    guide = load_block("fencing.md", "transfer", {"redis://localhost": server.url, "wait=10": "wait=40"})
    async with asyncpg.create_pool(postgres, min_size=1) as pool:
        await pool.execute("CREATE TABLE accounts AS SELECT generate_series(1, 2) AS id, 100 AS balance")
        await pool.execute(fence_table_sql())
        await pool.execute(guide.SCHEMA)
        for source, target, amount in (1, 3, 30), (3, 1, 30), (1, 2, 130), (1, 2, -30), (1, 1, 30):
            with pytest.raises(ValueError, match=r"account|amount"):
                await guide.transfer(pool, "a", source, target, amount)
        await guide.transfer(pool, "a", 1, 2, 5)
    assert execute(postgres, "SELECT balance FROM accounts ORDER BY id") == [(95,), (105,)]
