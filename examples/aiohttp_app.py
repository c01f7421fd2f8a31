"""An aiohttp service with a leader among its instances.

    pip install aiohttp
    python examples/aiohttp_app.py [port]
    curl localhost:8080/leader

Start it on two ports, and stop the leader with SIGTERM or Ctrl-C. It finishes its job, and the other one takes over.

Environment variables: REDIS_URL; TTL (default 15) and EVERY (5), in seconds.
"""

import os
import sys
from collections.abc import AsyncIterator

from aiohttp import web
from redis.asyncio import Redis

from aioelect import Elector, Term

ELECTOR = web.AppKey("elector", Elector)


async def work(term: Term) -> None:
    """Runs beside the app while this instance leads. It is stopped before another instance can lead."""
    async for _ in term.every(float(os.environ.get("EVERY", "5"))):
        print(f"the leader's work with token {term.token}", flush=True)


async def election(app: web.Application) -> AsyncIterator[None]:
    """Campaign while the app runs: for `cleanup_ctx`."""
    async with Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost")) as redis:
        app[ELECTOR] = Elector(redis, "example-aiohttp", ttl=float(os.environ.get("TTL", "15")))
        async with app[ELECTOR].running(work):
            yield


async def leader(request: web.Request) -> web.Response:
    """Ask Redis who leads."""
    elector = request.app[ELECTOR]
    known = await elector.leader()
    return web.json_response(
        {
            "is_leader": elector.is_leader,
            "leader": known.identity if known else None,
            "token": known.token if known else None,
        }
    )


async def live(request: web.Request) -> web.Response:
    """For a liveness probe: 503 only if this process has to be restarted."""
    state = request.app[ELECTOR].health()
    return web.json_response(state.as_dict(), status=200 if state.live else 503)


app = web.Application()
app.cleanup_ctx.append(election)
app.add_routes([web.get("/leader", leader), web.get("/health/live", live)])

if __name__ == "__main__":
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]) if len(sys.argv) > 1 else 8080)
