"""Keep one WebSocket open for each tenant. The tenants are distributed over the instances, and may change at any time.

This needs aiohttp 3.11 or later. Start the stand-in for your provider and a few instances, each in its own terminal:

    python examples/feeds.py upstream
    python examples/feeds.py 8001
    python examples/feeds.py 8002

Then change the tenants or kill an instance, and ask any instance who serves which tenant:

    curl -X PUT localhost:8000/tenants/hooli
    curl -X DELETE localhost:8000/tenants/acme
    curl localhost:8001/status

A frozen instance keeps its sockets open, so the provider may see a second feed until that instance resumes.

A feed that sends nothing for SILENCE seconds is opened again, so SILENCE must exceed a healthy feed's longest pause.
A provider that sends pings may close a feed during a backlog, and its unread messages are then lost.

Environment variables: REDIS_URL; UPSTREAM_PORT (default 8000); COUNT (16), the number of partitions; TTL (15),
EVERY (2) and SILENCE (45), in seconds.
"""

import asyncio
import logging
import os
import sys
import zlib
from collections.abc import AsyncIterator
from contextlib import suppress

from aiohttp import ClientSession, ClientTimeout, ClientWSTimeout, web

from aioelect import FencedLock, Partition, Partitions, StoreError
from aioelect.metrics import Metrics

REDIS_URL = os.environ.get("REDIS_URL", "redis://localhost")
UPSTREAM_PORT = int(os.environ.get("UPSTREAM_PORT", "8000"))
TTL = float(os.environ.get("TTL", "15"))
EVERY = float(os.environ.get("EVERY", "2"))
SILENCE = float(os.environ.get("SILENCE", "45"))
# At most this many instances get work. While a deploy changes the number, some tenants have no feed.
COUNT = int(os.environ.get("COUNT", "16"))

logger = logging.getLogger("feeds")
partitions = Partitions(REDIS_URL, "example-feeds", count=COUNT, ttl=TTL)
# A tenant's lock is meant to be held for days, which would fire the alert AioelectLockHeldTooLong. These locks
# therefore have their own label. Exclude it by adding {name!="feeds"} to the first metric in that alert's rule.
feed_metrics = Metrics(label=lambda _: "feeds")


def partition_of(tenant: str) -> int:
    """Return the tenant's partition. `hash()` can't be used, because its result differs between processes."""
    return zlib.crc32(tenant.encode()) % COUNT


def new_session() -> ClientSession:
    """Return a session for one feed or request. A shared session would allow only 100 connections by default."""
    return ClientSession(f"http://127.0.0.1:{UPSTREAM_PORT}", timeout=ClientTimeout(10), raise_for_status=True)


async def read_tenants() -> list[str]:
    """Return all tenants. Replace this with a query of your database, and give that query a timeout too."""
    async with new_session() as session, session.get("/tenants") as response:
        return list(await response.json())


async def read_feed(tenant: str) -> None:
    """Read a tenant's feed until it ends. Errors are only logged, so that the other tenants' feeds continue.

    That includes a failure to connect, which may be this tenant's alone. Alert on the log message, because the
    partition doesn't move to another instance.
    """
    try:
        # While a deploy changes COUNT, old and new instances put a tenant into different partitions. Without this lock,
        # both would open its feed.
        lock = FencedLock(REDIS_URL, f"example-feed:{tenant}", ttl=TTL, listeners=[feed_metrics])
        # aiohttp's heartbeat is not used, because it closes a healthy feed if the reply waits behind a backlog.
        timeout = ClientWSTimeout(ws_receive=SILENCE, ws_close=10)
        async with lock, new_session() as session, session.ws_connect(f"/feeds/{tenant}", timeout=timeout) as socket:
            async for message in socket:
                logger.info("%s: %s", tenant, message.data)
                await asyncio.sleep(0)  # lets the locks be renewed during a backlog, when the read never waits
        logger.warning("%s: the feed was closed", tenant)
    except Exception:
        logger.exception("%s: the feed has failed", tenant)


async def consume(partition: Partition) -> None:
    """Periodically start the partition's missing feeds, and cancel the feeds of tenants that were removed."""
    tenants = await read_tenants()  # if this keeps failing, the partition moves to another instance
    feeds: dict[str, asyncio.Task[None]] = {}
    async with asyncio.TaskGroup() as group:  # the partition is released only after its feeds have ended
        async for _ in partition.term.every(EVERY):
            try:
                tenants = await read_tenants()
            except Exception:
                logger.exception("the tenants can't be read, so the previous list stays in use")
            wanted = {tenant for tenant in tenants if partition_of(tenant) == partition.number}
            feeds = {tenant: task for tenant, task in feeds.items() if not task.done()}
            for tenant in wanted - feeds.keys():
                feeds[tenant] = group.create_task(read_feed(tenant))
            for tenant in feeds.keys() - wanted:
                feeds[tenant].cancel()
        for task in feeds.values():  # the term is ending
            task.cancel()


async def status(_: web.Request) -> web.Response:
    """Show which instance is responsible for each tenant, whether or not the tenant's feed is connected."""
    try:
        holders = await partitions.holders()
    except StoreError:
        raise web.HTTPServiceUnavailable from None
    identities = [holder.identity if holder else None for holder in holders]
    tenants = await read_tenants()
    return web.json_response({tenant: identities[partition_of(tenant)] for tenant in tenants})


async def background(_: web.Application) -> AsyncIterator[None]:
    """Serve this instance's partitions while the application runs."""
    async with partitions.running(consume):
        yield


def make_instance() -> web.Application:
    """Return one instance of the service."""
    app = web.Application()
    app.cleanup_ctx.append(background)
    app.router.add_get("/status", status)
    return app


def make_upstream() -> web.Application:
    """Return a stand-in for both your provider and your table of tenants."""
    tenants = {"acme", "globex", "initech", "umbrella"}

    async def table(request: web.Request) -> web.Response:
        if request.method == "PUT":
            tenants.add(request.match_info["tenant"])
        elif request.method == "DELETE":
            tenants.discard(request.match_info["tenant"])
        return web.json_response(sorted(tenants))

    async def ticks(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        while not socket.closed:
            await socket.send_str("tick")
            with suppress(TimeoutError):
                await socket.receive(timeout=3)
        return socket

    app = web.Application()
    app.router.add_get("/tenants", table)
    app.router.add_route("*", "/tenants/{tenant}", table)
    app.router.add_get("/feeds/{tenant}", ticks)
    return app


if __name__ == "__main__":
    if sys.argv[1:] == ["upstream"]:
        web.run_app(make_upstream(), host="127.0.0.1", port=UPSTREAM_PORT, shutdown_timeout=0.1)
    else:
        logging.basicConfig(level=logging.INFO)
        web.run_app(make_instance(), host="127.0.0.1", port=int(sys.argv[1]) if len(sys.argv) > 1 else 8001)
