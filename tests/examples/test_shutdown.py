"""The web examples and the guides release the locks of the requests that a shutdown cancels."""

import asyncio

import httpx
import pytest

from support.commands import EXAMPLES, PATIENCE, Shell
from support.guides import read_block
from support.postgres import execute
from support.servers import Server, free_port
from support.wait import eventually

pytestmark = pytest.mark.full

PRELUDE = """
import asyncio, os, uvicorn

async def hang(*_):
    print("hanging")
    try:
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0.2)  # without a cleanup, the release might be sent in time by luck
"""
UVICORN = "\nuvicorn.run(app, port=int(os.environ['PORT']), timeout_graceful_shutdown=1)"
AIOHTTP = "\nweb.run_app(app, host='127.0.0.1', port=int(os.environ['PORT']), shutdown_timeout=0.5)"


def hanging_before(statement: str, code: str) -> str:
    assert code.count(statement) == 1
    return code.replace(statement, f"await hang(); {statement}")


def example(name: str) -> str:
    return (EXAMPLES / name).read_text().partition("if __name__")[0]


async def shut_down_during(requests: list[str], code: str, shell: Shell, server: Server, **env: str) -> None:
    """Send SIGTERM while the requests hold their locks, and check that only the lock of another instance remains."""
    port = free_port()
    server.call("SET", "aioelect:{other}", "held")
    service = shell.python("-c", PRELUDE + code.replace("redis://localhost", server.url), PORT=str(port), **env)
    await service.says("CTRL+C")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE) as client:
        calls = [client.request(method, path) for method, path in map(str.split, requests)]
        responses = asyncio.gather(*calls, return_exceptions=True)
        await eventually(lambda: service.out.count("hanging") == len(requests), PATIENCE)
        assert len(server.call("KEYS", "aioelect:{*}")) > len(requests)
        service.process.terminate()
        await service.exited()
        await responses
    assert server.call("KEYS", "aioelect:{*}") == [b"aioelect:{other}"], service.out


async def test_cancelled_payments_are_rolled_back_and_unlocked(shell: Shell, server: Server, postgres: str) -> None:
    url = postgres.replace("://", "+asyncpg://")
    assert await shell.example("fastapi_app.py", DATABASE_URL=url).exited() == 0
    execute(postgres, "INSERT INTO orders SELECT generate_series(0, 4), 100")
    code = hanging_before('return {"due"', example("fastapi_app.py"))
    code = code.replace("await hang()", "await session.flush(); await hang()")
    code = code.replace("sleep(1)", "sleep(0.01)")  # a leader that stops slowly would give the requests enough time
    payments = [f"POST /orders/{order}/pay?amount=1" for order in range(5)]
    await shut_down_during(payments, code + UVICORN, shell, server, DATABASE_URL=url)
    assert execute(postgres, "SELECT DISTINCT due FROM orders") == [(100,)]


SERVICES = {
    "GET /prices": ("raise HTTPException", example("catalog.py") + UVICORN),
    "POST /reindex": ("await term.renew()", example("aiohttp_app.py") + AIOHTTP),
    "POST /orders/7/ship": ('return f"shipped', read_block("web-services.md", "def ship(") + UVICORN),
    "POST /orders/7/pay": ("return web.json_response", read_block("web-services.md", "def pay(") + AIOHTTP),
    "POST /reports": ("return term.token", read_block("testing.md", "# app.py") + UVICORN),
}


@pytest.mark.parametrize("route", SERVICES)
async def test_cancelled_request_releases_its_lock(route: str, shell: Shell, server: Server) -> None:
    await shut_down_during([route], hanging_before(*SERVICES[route]), shell, server)
