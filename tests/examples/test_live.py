"""examples/live.py."""

import json

import httpx
import pytest

from support.commands import Shell
from support.servers import Server, free_port


async def next_leader(client: httpx.AsyncClient, after: str | None) -> str:
    async with client.stream("GET", "/events") as events:
        async for line in events.aiter_lines():
            if line and (leader := json.loads(line.removeprefix("data:"))["leader"]) not in (None, after):
                return str(leader)
    raise AssertionError("the stream has ended")


@pytest.mark.full
async def test_kill_and_step_down_buttons_change_the_leader(shell: Shell) -> None:
    port = free_port()
    live = shell.example("live.py", str(port), TTL="9", RESTART="600")
    await live.says("is the leader with token")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as client:
        assert "kill -9" in (await client.get("/")).text
        first = await next_leader(client, None)
        assert (await client.post(f"/{first}/kill")).is_success
        second = await next_leader(client, first)
        assert (await client.post(f"/{second}/step-down")).is_success
        assert await next_leader(client, second) != first
    live.process.terminate()
    assert (await live.exited(), live.family()) == (0, {})


@pytest.mark.full
async def test_late_write_of_a_paused_leader_is_rejected(shell: Shell, server: Server) -> None:
    port = free_port()
    live = shell.example("live.py", str(port), TTL="4")
    await live.says("is the leader with token")
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=30, trust_env=False) as client:
        states: dict[str, str] = {}
        async with client.stream("GET", "/events") as events:
            async for line in events.aiter_lines():
                if line:
                    instances = json.loads(line.removeprefix("data:"))["instances"]
                    states = {instance["state"]: instance["identity"] for instance in instances}
                if states.keys() == {"leads", "campaigns"}:
                    break
        assert (await client.post(f"/{states['leads']}/pause")).is_success
    await live.says(f"{states['leads']}'s late write was rejected")
    assert server.call("GET", "example:live").decode() in {"alpha", "beta", "gamma"} - {states["leads"]}
