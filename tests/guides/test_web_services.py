"""The routes and handlers of docs/guides/web-services.md do what the page says."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from hashlib import sha256
from pathlib import Path
from types import ModuleType

import pytest
from aiohttp.test_utils import TestClient, TestServer
from fastapi import FastAPI
from httpx import ASGITransport, AsyncClient, Response

from aioelect import FencedLock, blocking
from support.commands import PATIENCE, Shell
from support.guides import GUIDES, load_block, read_block
from support.postgres import execute
from support.processes import Child
from support.proxy import Proxy
from support.servers import Server, free_port
from support.transcripts import CTRL_C, read_outputs, wait_for_output
from support.wait import eventually

PAGE = "web-services.md"
URL = "redis://localhost"


@pytest.mark.full
async def test_only_one_of_three_workers_sends_the_outbox(shell: Shell, server: Server, tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(read_block(PAGE, "# main.py"))
    _, shown = read_outputs(GUIDES / PAGE, "uvicorn main:app")
    options = "--workers=3", "--timeout-graceful-shutdown=10", "--log-level=warning", f"--port={free_port()}"
    patient = "--timeout-worker-healthcheck=60"  # uvicorn would replace a worker that starts slowly
    service = shell.python("-m", "uvicorn", "main:app", *options, patient)
    await wait_for_output(service, shown.removesuffix(CTRL_C))
    assert len(set(service.out.splitlines())) == 1
    service.process.send_signal(signal.SIGINT)
    assert await service.exited() == 0
    assert not server.call("EXISTS", "aioelect:{outbox}")


async def test_short_route_answers_409_only_for_a_locked_order(server: Server) -> None:
    guide = load_block(PAGE, "ship", {URL: server.url, "name)]": "name, wait=0)]"})
    client = AsyncClient(transport=ASGITransport(guide.app), base_url="http://shop")
    async with client, FencedLock(server.url, "order:7"):
        responses = [await client.post(f"/orders/{order}/ship") for order in ("7", "07", "8", "9" * 300)]
    assert [response.status_code for response in responses] == [409, 409, 200, 422]


@pytest.mark.parametrize(("annotation", "status"), [("UUID", 409), ("str", 200)])
async def test_spellings_of_a_uuid_share_a_lock_only_if_it_is_parsed(
    server: Server, annotation: str, status: int
) -> None:
    replacements = {
        URL: server.url,
        "name)]": "name, wait=0)]",
        "from typing": "from uuid import UUID\nfrom typing",
        "order_id: int": f"order_id: {annotation}",
    }
    guide = load_block(PAGE, "ship", replacements)
    order = "3f2b8c1e-9d4a-4e6f-b7a0-5c1d2e3f4a5b"
    client = AsyncClient(transport=ASGITransport(guide.app), base_url="http://shop")
    async with client, FencedLock(server.url, f"order:{order}"):
        response = await client.post(f"/orders/{order.upper()}/ship")
    assert response.status_code == status


@pytest.mark.full
async def test_blocking_lock_in_the_route_serves_more_requests_than_threads(server: Server) -> None:
    app = FastAPI()

    @app.post("/")
    def increment() -> None:
        with blocking.FencedLock(server.url, "count"):
            server.call("SET", "count", int(server.call("GET", "count") or 0) + 1)

    async with AsyncClient(transport=ASGITransport(app), base_url="http://shop") as client:
        await asyncio.gather(*(client.post("/") for _ in range(80)))
    assert server.call("GET", "count") == b"80"


@pytest.fixture
def edits() -> dict[str, str]:
    """A reader's changes to accounts.py."""
    return {}


@pytest.fixture
async def accounts(server: Server, postgres: str, edits: dict[str, str]) -> AsyncIterator[AsyncClient]:
    """A client of the route that spends credits. Account 1 has 30 credits, and the key "right"."""
    database = postgres.removeprefix("postgresql")
    replacements = {URL: server.url, "://localhost/app": database, "name)]": "name, wait=40)]"}
    guide = load_block(PAGE, "spend", replacements | edits)
    async with guide.engine.begin() as connection:
        await connection.run_sync(guide.Base.metadata.create_all)
    execute(postgres, "INSERT INTO accounts VALUES (1, %s, 30)", sha256(b"right").hexdigest())
    async with AsyncClient(transport=ASGITransport(guide.app), base_url="http://shop") as client:
        yield client
    await guide.engine.dispose()


async def spend(client: AsyncClient, key: str, *, times: int) -> list[int]:
    requests = (client.post("/accounts/1/spend", headers={"api-key": key}) for _ in range(times))
    return sorted(response.status_code for response in await asyncio.gather(*requests))


async def test_concurrent_requests_each_spend_a_credit(accounts: AsyncClient, postgres: str) -> None:
    assert await spend(accounts, "right", times=10) == [200] * 10
    assert execute(postgres, "SELECT credits FROM accounts") == [(20,)]


WITH_SCOPES = {
    "import Depends,": "import Depends, Security,",
    "Depends(authenticate)": "Security(authenticate, scopes=['spend'])",
}


@pytest.mark.parametrize("edits", [WITH_SCOPES])
async def test_route_with_security_scopes_saves_its_changes(accounts: AsyncClient, postgres: str) -> None:
    assert await spend(accounts, "right", times=5) == [200] * 5
    assert execute(postgres, "SELECT credits FROM accounts") == [(25,)]


async def test_more_requests_than_connections_do_not_starve_the_holder(accounts: AsyncClient) -> None:
    assert await spend(accounts, "right", times=40) == [200] * 30 + [402] * 10


async def test_bad_credentials_never_reach_the_lock(accounts: AsyncClient, server: Server) -> None:
    assert await spend(accounts, "wrong", times=80) == [401] * 80
    assert not server.call("KEYS", "*")
    assert await spend(accounts, "right", times=1) == [200]
    assert server.call("KEYS", "*")  # a lock leaves its token counter behind


SERVE = """
import socket
import uvicorn

listener = socket.create_server(("127.0.0.1", 0))
emit(listening=True, port=listener.getsockname()[1])
uvicorn.Server(uvicorn.Config(app, access_log=False, timeout_graceful_shutdown=1)).run([listener])
"""


@pytest.fixture
def exporters(server: Server) -> Iterator[tuple[Child, Child]]:
    """Two processes that run the service with the long job. An export reports its pages, and outlasts any test."""
    replacements = {
        URL: server.url,
        "wait=0": "wait=0, ttl=4",
        "_ in range(100)": "page in range(10_000)",
        "await asyncio.sleep(1)": "emit(page=page)\n            await asyncio.sleep(0.05)",
    }
    code = read_block(PAGE, "def export(", replacements) + SERVE
    with Child(code) as first, Child(code) as second:
        for instance in (first, second):
            instance.expect_sync(PATIENCE, listening=True)
        yield first, second


async def request_export(instance: Child, method: str) -> Response:
    """Send one request, and disconnect."""
    address = await instance.expect(listening=True)
    async with AsyncClient(timeout=PATIENCE, trust_env=False) as client:
        return await client.request(method, f"http://127.0.0.1:{address['port']}/exports/7")


async def start_export(instance: Child) -> None:
    """Start an export, and wait until it has made progress since the disconnect."""
    response = await request_export(instance, "POST")
    assert response.status_code == 202
    lines = len(instance.lines)
    await eventually(lambda: len(instance.lines) > lines + 2, PATIENCE)


async def reports_no_export(instance: Child) -> bool:
    response = await request_export(instance, "GET")
    return response.raise_for_status().json() is False


@pytest.mark.full
async def test_long_job_keeps_its_lock_after_a_disconnect(exporters: tuple[Child, Child]) -> None:
    await start_export(exporters[0])
    for instance in exporters:
        response = await request_export(instance, "POST")
        assert response.status_code == 409
        assert not await reports_no_export(instance)


@pytest.mark.full
async def test_other_instance_cancels_only_the_current_long_job(exporters: tuple[Child, Child]) -> None:
    first, second = exporters
    await start_export(first)
    await request_export(second, "DELETE")
    await eventually(lambda: reports_no_export(second), PATIENCE)
    await start_export(second)


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["crash", "shutdown"])
async def test_long_job_can_start_again_after_its_process_has_ended(
    number: signal.Signals, exporters: tuple[Child, Child]
) -> None:
    first, second = exporters
    await start_export(first)
    first.signal(number)
    assert await first.exited(PATIENCE) == -number
    await eventually(lambda: reports_no_export(second), PATIENCE)
    assert not second.find(page=0)
    await start_export(second)


@pytest.mark.full
async def test_deploy_releases_the_lock_of_a_long_job(server: Server) -> None:
    code = read_block(PAGE, "def export(", {URL: server.url, "wait=0": "wait=0, ttl=600"}) + SERVE
    with Child(code) as instance:
        await instance.expect(PATIENCE, listening=True)
        await request_export(instance, "POST")
        assert server.call("EXISTS", "aioelect:{export:7}")
        instance.signal(signal.SIGTERM)
        await instance.exited(PATIENCE)
    assert not server.call("EXISTS", "aioelect:{export:7}")


@asynccontextmanager
async def exporting(url: str, pages: list[str], *, wait: float = 0) -> AsyncIterator[AsyncClient]:
    """Serve exports of two pages, which each add the lock's name to `pages`. A POST returns when its export ends."""
    replacements = {URL: url, "range(100)": "range(2)", "await asyncio.sleep(1)": "pages.append(term.name)"}
    guide = load_block(PAGE, "export", replacements | {"wait=0": f"wait={wait}"})
    vars(guide)["pages"] = pages
    async with guide.redis, AsyncClient(transport=ASGITransport(guide.app), base_url="http://shop") as client:
        yield client


async def test_burst_of_long_jobs_exports_every_page(server: Server) -> None:
    pages: list[str] = []
    # No request waits for another. The longer `wait` only extends the time that `locked()` gives a slow machine.
    async with exporting(server.url, pages, wait=PATIENCE) as client:
        await asyncio.gather(*(client.post(f"/exports/{customer}") for customer in range(150)))
    assert len(pages) == 300


async def test_long_job_survives_a_failed_check_for_its_cancellation(proxy: Proxy) -> None:
    pages: list[str] = []
    fault = proxy.reply("EXISTS").cut()
    async with exporting(proxy.url, pages) as client:
        await client.post("/exports/7")
    assert fault.hits
    assert pages == ["export:7"] * 2


@pytest.mark.parametrize("method", ["POST", "GET", "DELETE"])
async def test_customer_that_is_too_long_for_a_name_gets_422(method: str, server: Server) -> None:
    async with exporting(server.url, []) as client:
        response = await client.request(method, "/exports/" + "9" * 300)
    assert response.status_code == 422


async def pay(guide: ModuleType, *orders: str) -> list[int]:
    guide.app.cleanup_ctx.clear()
    async with TestClient(TestServer(guide.app)) as client:
        return [(await client.post(f"/orders/{order}/pay")).status for order in orders]


async def test_aiohttp_answers_409_only_for_a_locked_order(server: Server) -> None:
    guide = load_block(PAGE, "lock_errors", {URL: server.url, "wait=5": "wait=0"})
    async with FencedLock(server.url, "order:7"):
        assert await pay(guide, "7", "07", "8", "9" * 300) == [409, 409, 200, 404]


async def test_aiohttp_answers_503_if_the_store_is_down() -> None:
    guide = load_block(PAGE, "lock_errors", {URL: f"redis://127.0.0.1:{free_port()}", "wait=5": "wait=0"})
    assert await pay(guide, "7") == [503]


@pytest.mark.full
async def test_aiohttp_shutdown_waits_for_the_cleanup_of_a_locked_block(shell: Shell, server: Server) -> None:
    slow_payment = """try:
            print("paying")
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)
            print("cleaned up")"""
    code = read_block(
        PAGE, "lock_errors", {URL: server.url, 'return web.json_response({"paid": order_id})': slow_payment}
    )
    port = free_port()
    service = shell.python("-c", f"{code}web.run_app(app, host='127.0.0.1', port={port}, shutdown_timeout=0.1)")
    await service.says("Running on")
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.sendall(b"POST /orders/7/pay HTTP/1.1\r\nHost: shop\r\n\r\n")
        await service.says("paying")
        service.process.terminate()
        assert await service.exited() == 0
    assert "cleaned up" in service.out
    assert not server.call("EXISTS", "aioelect:{order:7}")


async def test_aiohttp_answers_503_if_the_block_is_cut_short(server: Server) -> None:
    resigning = "wait=5) as term:\n        term.resign()\n        await forever()"
    guide = load_block(PAGE, "lock_errors", {URL: server.url, "wait=5):": resigning})
    vars(guide)["forever"] = asyncio.Event().wait
    assert await pay(guide, "7") == [503]
