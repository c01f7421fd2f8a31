"""Pass a request on to the leader, if only the leader may handle it.

This needs FastAPI, uvicorn and httpx. Start two instances, each in its own terminal, and send a request to both:

    python examples/forwarding.py 8001
    python examples/forwarding.py 8002
    curl -X PUT 'localhost:8001/prices/tea?cents=350'
    curl -X PUT 'localhost:8002/prices/cake?cents=420'

The leader answers both. During a failover, the client gets status 503, and should retry. If the leader was only slow to
answer, it may have handled the request, so make the route safe to repeat.

Each process needs an address of its own, so this doesn't suit workers that share a port.

Environment variables: REDIS_URL, and HOST (default 127.0.0.1), at which the other instances can reach this one.
"""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import httpx
import uvicorn
from fastapi import FastAPI, HTTPException, Request, Response
from redis.asyncio import BlockingConnectionPool, Redis, RedisError

from aioelect import Elector, NotHeld, StoreError, Term
from aioelect.fencing import RedisGuard

REDIS_URL = os.environ.get("REDIS_URL", "redis://localhost")
HOST = os.environ.get("HOST", "127.0.0.1")
FORWARDED = "x-forwarded-to-leader"
HEADERS = {b"authorization", b"content-type"}  # add any others that your routes need


class Forwarder:
    """Sends requests to the instance that leads an election, at the address in its metadata."""

    def __init__(self, elector: Elector) -> None:
        self._elector = elector
        # Creating a client blocks the event loop, so all requests share one.
        self._client = httpx.AsyncClient(timeout=10, trust_env=False)

    async def forward(self, request: Request) -> Response:
        """Return the leader's response to the request, or raise `HTTPException` with status 503."""
        # After a crash, the store still has the old address for up to one ttl. An instance that has restarted at that
        # address would keep forwarding the request to itself.
        if FORWARDED in request.headers:
            raise HTTPException(503, "this instance is no longer the leader")

        path = request.scope["raw_path"] + b"?" + request.scope["query_string"]
        try:
            url = httpx.URL(await self._leader_url(), raw_path=path)
        except httpx.InvalidURL:
            raise HTTPException(400, "the URL is invalid") from None
        headers = {name: value for name, value in request.headers.raw if name in HEADERS}
        headers[FORWARDED.encode()] = b"1"
        # `client.request()` would add the cookies from the responses to other users.
        outgoing = httpx.Request(request.method, url, headers=headers, content=await request.body())
        try:
            answer = await self._client.send(outgoing)
        except httpx.TransportError:
            raise HTTPException(503, "the leader has not answered") from None
        return Response(answer.content, answer.status_code, media_type=answer.headers.get("content-type"))

    async def aclose(self) -> None:
        """Close the connections to the other instances."""
        await self._client.aclose()

    async def _leader_url(self) -> str:
        try:
            leader = await self._elector.leader()
        except StoreError:
            leader = None
        if leader is None or "url" not in leader.metadata:
            raise HTTPException(503, "the leader is unknown")
        return leader.metadata["url"]


async def work(term: Term) -> None:
    """Do the leader's background work."""
    async for _ in term.every(5):
        print("leading, with token", term.token, flush=True)


def make_app(store_url: str, own_url: str) -> FastAPI:
    """Return one instance of the service. `own_url` must reach this process, and no other."""
    elector = Elector(store_url, "example-prices", metadata={"url": own_url})
    forwarder = Forwarder(elector)
    redis = Redis.from_pool(BlockingConnectionPool.from_url(store_url))  # a burst waits for connections
    guard = RedisGuard(redis)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        async with redis, aclosing(forwarder), elector.running(work):
            yield

    app = FastAPI(lifespan=lifespan)

    @app.put("/prices/{article}")
    async def set_price(article: str, cents: int, request: Request) -> Response:
        term = elector.term
        if term is None:
            return await forwarder.forward(request)
        # A route is not cancelled when the term ends. The guard keeps it from overwriting the next leader's data.
        try:
            await guard.set(term, f"example:price:{article}", cents)
        except NotHeld:  # this includes StaleToken
            raise HTTPException(503, "this instance is no longer the leader") from None
        except RedisError:
            raise HTTPException(503, "Redis has not confirmed the write") from None
        return Response(f"stored by {own_url}\n")

    return app


if __name__ == "__main__":
    port = int(sys.argv[1]) if len(sys.argv) > 1 else 8001
    uvicorn.run(make_app(REDIS_URL, f"http://{HOST}:{port}"), host=HOST, port=port, timeout_graceful_shutdown=10)
