"""A catalogue that many requests read at the same time, while an import rewrites it article by article.

    pip install fastapi uvicorn
    python examples/catalog.py 100  # imports the catalogue, with a price of 100 for every article
    uvicorn --app-dir examples catalog:app --workers 3 --timeout-graceful-shutdown 5

    curl localhost:8000/prices
    python examples/catalog.py 120

A request waits for a running import, so it never sees old and new prices together. If you kill an import halfway,
requests get 503 until another import has finished.

Environment variables: REDIS_URL; TTL (default 15 s); DELAY (0.1 s), the time that the import takes for each article;
TIMEOUT (30 s), the longest that a request or an import may hold the lock.
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import FastAPI, HTTPException
from redis.asyncio import BlockingConnectionPool, Redis

from aioelect import ReadWriteLock, Term, aclose
from aioelect.fastapi import locked
from aioelect.fencing import RedisGuard

ARTICLES = [f"SKU-{number:03}" for number in range(20)]
REDIS_URL = os.environ.get("REDIS_URL", "redis://localhost")
TTL = float(os.environ.get("TTL", "15"))
DELAY = float(os.environ.get("DELAY", "0.1"))
TIMEOUT = float(os.environ.get("TIMEOUT", "30"))  # without it, a call that hangs would keep the lock forever

# The requests that have waited for an import all start together. With this pool, they wait for connections.
redis = Redis.from_pool(BlockingConnectionPool.from_url(REDIS_URL, decode_responses=True))


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Release the locks and close the client when the worker stops."""
    async with redis:
        yield
        await aclose(redis)  # waits for the requests that a shutdown has cancelled


app = FastAPI(lifespan=lifespan)


@app.get("/prices")
async def list_prices(term: Annotated[Term, locked(redis, "catalog", shared=True, ttl=TTL)]) -> dict[str, int]:
    """Read all prices, beside other requests but never beside an import."""
    async with asyncio.timeout(TIMEOUT):
        if await redis.get("catalog:state") != "complete":
            raise HTTPException(503, "the catalogue is incomplete: run the import")
        prices = {article: int(await redis.get(f"price:{article}") or 0) for article in ARTICLES}
    term.check()  # if this process was paused, an import may have run between two of the reads
    return prices


async def import_prices(price: int) -> None:
    """Rewrite all prices. The guard keeps an import that has lost its lock from overwriting newer prices."""
    guard = RedisGuard(redis)
    async with redis, ReadWriteLock(redis, "catalog", ttl=TTL).write() as term, asyncio.timeout(TIMEOUT):
        await guard.set(term, "catalog:state", "incomplete")  # the lock doesn't undo the writes of a failed import
        for article in ARTICLES:
            await asyncio.sleep(DELAY)  # stands for a request to the supplier
            await guard.set(term, f"price:{article}", price)
            print("imported", article, flush=True)
        await guard.set(term, "catalog:state", "complete")


if __name__ == "__main__":
    asyncio.run(import_prices(int(sys.argv[1])))
