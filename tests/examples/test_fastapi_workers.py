"""The FastAPI example as it is deployed: uvicorn workers, Redis and PostgreSQL."""

import asyncio
import os
import signal
import sys

import httpx
import pytest

from support.commands import Shell
from support.processes import running
from support.servers import Server, free_port
from support.wait import eventually


async def test_workers_serialize_payments_and_hand_over_leadership(
    server: Server, postgres: str, shell: Shell, pytestconfig: pytest.Config
) -> None:
    port = free_port()
    env = {**os.environ, "REDIS_URL": server.url, "DATABASE_URL": postgres.replace("://", "+asyncpg://")}
    assert await shell.example("fastapi_app.py", **env).exited() == 0
    command = f"-m uvicorn --app-dir examples fastapi_app:app --workers 2 --timeout-worker-healthcheck 60 --port {port}"
    with running([sys.executable, *command.split()], port=port, env=env, cwd=pytestconfig.rootpath):
        async with httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{port}", timeout=60, headers={"Connection": "close"}
        ) as client:

            async def leader(other_than: str = "") -> str | None:
                try:
                    identity: str | None = (await client.get("/leader")).json()
                except httpx.TransportError:  # accepted by a worker that is shutting down
                    return None
                return None if identity == other_than else identity

            await client.post("/orders?total=100")
            responses = await asyncio.gather(*(client.post("/orders/1/pay?amount=10") for _ in range(10)))
            assert sorted(response.json()["due"] for response in responses) == list(range(0, 100, 10))

            first = await eventually(leader, 60)
            os.kill(int(first.rpartition(":")[2]), signal.SIGTERM)
            await eventually(lambda: leader(other_than=first), 60)
