"""The printed code of docs/guides/locks.md does what the page says."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.ext.asyncio import create_async_engine

from support.commands import PATIENCE
from support.guides import load_block, read_block
from support.servers import Server, free_port
from support.wait import eventually


async def test_transactions_inside_the_lock_lose_no_update(postgres: str, server: Server) -> None:
    add_stock = load_block("locks.md", "add_stock", {"redis://localhost": server.url, "wait=5": "wait=60"}).add_stock
    engine = create_async_engine(postgres.replace("postgresql", "postgresql+asyncpg", 1), poolclass=NullPool)
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE stock AS SELECT 7 AS id, 0 AS qty"))
    await asyncio.gather(*(add_stock(engine, 1) for _ in range(5)))
    async with engine.begin() as connection:
        assert await connection.scalar(text("SELECT qty FROM stock")) == 5


@pytest.mark.full
@pytest.mark.parametrize("outage", ["restart", "read-only", "stall"])
async def test_import_under_a_lease_survives_a_short_outage(
    outage: str, own_server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    def import_batch(_: str, batch: int) -> None:
        batches.append(batch)
        if batch == 5:
            begin()

    def stop_with_data() -> None:
        own_server.save()
        own_server.stop()

    outages: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
        "restart": (stop_with_data, own_server.start),
        "read-only": (
            partial(own_server.call, "REPLICAOF", "127.0.0.1", free_port()),
            partial(own_server.call, "REPLICAOF", "NO", "ONE"),
        ),
        "stall": (own_server.pause, own_server.resume),
    }
    begin, end = outages[outage]
    batches: list[int] = []
    replacements = {"redis://localhost": own_server.url, "range(3)": "range(40)", "asyncio.run(main())": ""}
    guide: dict[str, Any] = {"print": import_batch}
    exec(read_block("locks.md", "async with Lease(", replacements), guide)  # noqa: S102
    importing = asyncio.create_task(guide["main"]())
    await eventually(lambda: "could not renew" in caplog.text, PATIENCE)
    end()
    await importing
    assert batches == list(range(40))
