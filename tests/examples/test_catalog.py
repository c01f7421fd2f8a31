"""examples/catalog.py."""

import asyncio
import sys
from collections.abc import AsyncIterator

import pytest
from aiohttp import ClientSession, TCPConnector
from httpx import AsyncClient

from aioelect import FencedLock
from support.commands import EXAMPLES, PATIENCE, Shell
from support.servers import Server, free_port
from support.wait import eventually

pytestmark = pytest.mark.full


async def import_prices(shell: Shell, price: int) -> None:
    assert await shell.example("catalog.py", str(price), DELAY="0.02").exited() == 0


@pytest.fixture
async def shop(shell: Shell) -> AsyncIterator[AsyncClient]:
    port = str(free_port())
    service = shell.start(sys.executable, "-m", "uvicorn", "--app-dir", EXAMPLES, "--port", port, "catalog:app")
    await import_prices(shell, 1)
    await service.says("Uvicorn running")
    async with AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE, trust_env=False) as client:
        yield client


async def test_requests_never_see_old_and_new_prices_together(shell: Shell, shop: AsyncClient) -> None:
    seen: set[frozenset[int]] = set()

    async def browse() -> None:
        while frozenset({3}) not in seen:
            response = await shop.get("/prices")
            if response.status_code != 409:  # a slow import may outlast the request's wait
                seen.add(frozenset(response.raise_for_status().json().values()))

    async with asyncio.TaskGroup() as group:
        for _ in range(8):
            group.create_task(browse())
        for price in 2, 3:
            await import_prices(shell, price)
    assert seen == {frozenset({price}) for price in (1, 2, 3)}


async def test_requests_that_have_waited_for_an_import_do_not_exhaust_the_connections(
    shop: AsyncClient, server: Server
) -> None:
    async def status() -> int:
        async with session.get(f"{shop.base_url}/prices") as response:
            return response.status

    async with ClientSession(connector=TCPConnector(limit=0)) as session:
        async with FencedLock(server.url, "catalog", ttl=600):
            statuses = asyncio.gather(*(status() for _ in range(200)))
            await eventually(lambda: statuses.done() or server.call("EXISTS", "aioelect:{catalog}:queue"), PATIENCE)
            await asyncio.sleep(1)  # lets the other requests arrive
        assert set(await statuses) <= {200, 409}  # on a slow machine, a request may reach the end of its wait


async def test_catalogue_of_a_killed_import_is_not_served(shell: Shell, shop: AsyncClient, server: Server) -> None:
    killed = shell.example("catalog.py", "2", DELAY="1", TTL="3")
    await killed.says("imported")
    killed.process.kill()
    assert (await shop.get("/prices")).status_code == 503
    assert server.call("MGET", "price:SKU-000", "price:SKU-019") == [b"2", b"1"]
    await import_prices(shell, 3)
    assert set((await shop.get("/prices")).json().values()) == {3}


async def test_import_whose_supplier_is_silent_releases_the_lock(shell: Shell, server: Server) -> None:
    example = shell.example("catalog.py", "2", DELAY="600", TIMEOUT="2", TTL="600")
    await eventually(lambda: example.process.poll() is not None, PATIENCE)
    assert "TimeoutError" in example.err
    assert server.call("GET", "catalog:state") == b"incomplete"
    assert not server.call("EXISTS", "aioelect:{catalog}")
