"""examples/aiohttp_app.py."""

import httpx
import pytest

from aioelect import Lease
from support.commands import Shell
from support.servers import Server, free_port


@pytest.mark.full
async def test_sigterm_hands_leadership_to_the_other_instance(shell: Shell) -> None:
    first = shell.example("aiohttp_app.py", str(free_port()), TTL="600")
    await first.says("with token")
    port = free_port()
    second = shell.example("aiohttp_app.py", str(port), TTL="600", PYTHONUNBUFFERED="1")
    await second.says("Running on")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as client:
        before = (await client.get("/leader")).json()
        assert not before["is_leader"] and (await client.get("/health/live")).is_success
        first.process.terminate()
        assert await first.exited() == 0
        await second.says("with token")
        after = (await client.get("/leader")).json()
        assert after["is_leader"] and after["token"] > before["token"]
    await second.says("this instance has become the leader")
    assert "term has ended: released" in first.out


@pytest.mark.full
async def test_index_is_rebuilt_only_while_the_lease_is_free(shell: Shell, server: Server) -> None:
    port = free_port()
    await shell.example("aiohttp_app.py", str(port), TTL="600", PYTHONUNBUFFERED="1").says("Running on")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as client:
        async with Lease(server.url, "example-reindex", ttl=600):
            assert (await client.post("/reindex")).status_code == 409
        assert (await client.post("/reindex")).status_code == 200
