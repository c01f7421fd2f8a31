"""examples/forwarding.py reaches the leader, or answers 503."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import patch

import httpx
import pytest
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from httpx import AsyncClient
from redis.asyncio import Redis

from aioelect import Elector, NotHeld
from aioelect.fencing import RedisGuard
from examples.forwarding import make_app
from support.asgi import serving
from support.commands import PATIENCE, Shell
from support.servers import Server, free_port
from support.wait import eventually

ELECTION = "example-prices"
TEA = "/prices/tea?cents=350"


@asynccontextmanager
async def instance(store_url: str) -> AsyncIterator[AsyncClient]:
    app = make_app(store_url, "http://instance")
    async with app.router.lifespan_context(app), serving(app) as client:
        yield client


@asynccontextmanager
async def follower_of(server: Server, **metadata: str) -> AsyncIterator[AsyncClient]:
    async with Elector(server.url, ELECTION, ttl=600, metadata=metadata).lead(), instance(server.url) as follower:
        yield follower


async def refusal(client: AsyncClient) -> str:
    response = await client.put(TEA)
    assert response.status_code == 503
    return str(response.json()["detail"])


@pytest.mark.full
async def test_requests_reach_the_leader_before_and_after_a_deploy(shell: Shell, server: Server) -> None:
    first_port, second_port = str(free_port()), str(free_port())
    first = shell.example("forwarding.py", first_port)
    await first.says("leading")
    await first.says("Uvicorn running")
    second = shell.example("forwarding.py", second_port)
    await second.says("Uvicorn running")

    async with AsyncClient(base_url=f"http://127.0.0.1:{second_port}", timeout=PATIENCE, trust_env=False) as client:
        assert (await client.put(TEA)).text == f"stored by http://127.0.0.1:{first_port}\n"
        first.process.terminate()
        await second.says("leading")
        assert (await client.put("/prices/cake?cents=420")).text == f"stored by http://127.0.0.1:{second_port}\n"
    assert server.call("MGET", "example:price:tea", "example:price:cake") == [b"350", b"420"]


async def test_request_and_answer_are_passed_on(server: Server) -> None:
    app = FastAPI()

    @app.put("/prices/tea")
    async def echo(request: Request, note: str) -> JSONResponse:
        return JSONResponse([note, request.headers["authorization"], await request.json()], 202)

    async with serving(app) as leader, follower_of(server, url=str(leader.base_url)) as follower:
        params = {"cents": "1", "note": "a&b"}
        response = await follower.put("/prices/tea", params=params, headers={"authorization": "key"}, json=7)
    assert (response.status_code, response.json()) == (202, ["a&b", "key", 7])
    assert response.headers["content-type"] == "application/json"


async def test_concurrent_requests_create_no_clients(server: Server) -> None:
    app = FastAPI()
    app.put("/prices/tea")(lambda: "stored")
    async with serving(app) as leader, follower_of(server, url=str(leader.base_url)) as follower:
        with patch.object(httpx, "AsyncClient", wraps=AsyncClient) as create_client:
            responses = await asyncio.gather(*(follower.put(TEA) for _ in range(10)))
    assert [response.json() for response in responses] == ["stored"] * 10
    create_client.assert_not_called()


async def test_cookie_for_one_user_is_not_sent_with_the_next_request(server: Server) -> None:
    app = FastAPI()

    @app.put("/prices/tea")
    async def log_in(request: Request) -> JSONResponse:
        return JSONResponse(request.cookies, headers={"set-cookie": "session=secret"})

    async with serving(app) as leader, follower_of(server, url=str(leader.base_url)) as follower:
        assert [(await follower.put(TEA)).json() for _ in range(2)] == [{}, {}]


async def test_route_of_a_replaced_leader_does_not_overwrite_newer_data(server: Server, redis: Redis) -> None:
    async def stores_a_price() -> bool:
        return (await leader.put(TEA)).is_success

    async with instance(server.url) as leader:
        await eventually(stores_a_price, PATIENCE)
        current = await Elector(server.url, ELECTION).leader()
        assert current and current.token
        await RedisGuard(redis).set(current.token + 1, "example:price:tea", 400)  # the next leader's write
        assert await refusal(leader) == "this instance is no longer the leader"
    assert await redis.get("example:price:tea") == b"400"


async def test_guard_that_notices_the_end_of_the_term_results_in_503(server: Server) -> None:
    async def stores_a_price() -> bool:
        return (await leader.put(TEA)).is_success

    async with instance(server.url) as leader:
        await eventually(stores_a_price, PATIENCE)
        with patch.object(RedisGuard, "set", side_effect=NotHeld("the term has ended")):  # as `PostgresGuard` does
            assert await refusal(leader) == "this instance is no longer the leader"


async def test_restarted_leader_does_not_keep_forwarding_to_itself(server: Server) -> None:
    app = make_app(server.url, "http://instance")
    async with (
        serving(app) as restarted,
        Elector(server.url, ELECTION, ttl=600, metadata={"url": str(restarted.base_url)}).lead(),
        app.router.lifespan_context(app),  # this comes last, so that the instance can't win the election
    ):
        assert await refusal(restarted) == "this instance is no longer the leader"


async def test_unreachable_leader_results_in_503(server: Server) -> None:
    async with follower_of(server, url=f"http://127.0.0.1:{free_port()}") as follower:
        assert await refusal(follower) == "the leader has not answered"


@pytest.mark.full
async def test_frozen_leader_results_in_503(server: Server) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with follower_of(server, url=f"http://127.0.0.1:{frozen.getsockname()[1]}") as follower:
            assert await refusal(follower) == "the leader has not answered"


async def test_leader_without_an_address_results_in_503(server: Server) -> None:
    async with follower_of(server) as follower:
        assert await refusal(follower) == "the leader is unknown"


async def test_election_without_a_leader_results_in_503(server: Server) -> None:
    async with serving(make_app(server.url, "http://instance")) as follower:
        assert await refusal(follower) == "the leader is unknown"


async def test_outage_of_the_store_results_in_503() -> None:
    async with serving(make_app(f"redis://127.0.0.1:{free_port()}", "http://instance")) as follower:
        assert await refusal(follower) == "the leader is unknown"


async def test_outage_of_the_store_results_in_503_on_the_leader_too(own_server: Server) -> None:
    async def stores_a_price() -> bool:
        return (await leader.put(TEA)).is_success

    async with instance(own_server.url) as leader:
        await eventually(stores_a_price, PATIENCE)
        own_server.kill()
        assert await refusal(leader) == "Redis has not confirmed the write"
        await own_server.astart()
