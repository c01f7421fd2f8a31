"""Following a failover behind one address, when the old master keeps running."""

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from unittest import mock

import pytest
from redis.asyncio import Connection

from aioelect import FencedLock, StoreUnavailable
from aioelect.stores import RedisStore
from aioelect.stores._redis.client.pipeline import Pipeline
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, key, subscribed, take
from support.servers import Server
from support.wait import eventually, eventually_sync

pytestmark = pytest.mark.full


def lose_replicas(server: Server) -> None:
    server.call("CONFIG", "SET", "min-replicas-to-write", 1)


def demote(server: Server) -> None:
    server.call("REPLICAOF", "127.0.0.1", 1)


def break_disk(server: Server) -> None:
    _, folder = server.call("CONFIG", "GET", "dir")
    Path(folder.decode(), "dump.rdb").mkdir()
    server.call("CONFIG", "SET", "save", "3600 1")
    server.call("BGSAVE")
    eventually_sync(lambda: server.info("persistence")["rdb_last_bgsave_status"] == "err", TIMEOUT)


@pytest.mark.parametrize("fault", [lose_replicas, demote, break_disk])
async def test_commands_and_subscription_leave_a_server_that_refuses_writes(
    make_server: Callable[..., Server], fault: Callable[[Server], None]
) -> None:
    old = make_server()
    new = make_server()
    async with Proxy(old) as proxy, aclosing(RedisStore(proxy.client())) as store:
        with store.watch("a", lambda _: None):
            await subscribed(old, "a")
            fault(old)
            for _ in range(2):  # at first, a new connection leads to the old master again
                with pytest.raises(StoreUnavailable):
                    await take(store, "a")
            proxy.upstream = new
            async with FencedLock(store, "a", ttl=LONG, wait=2 * TIMEOUT):
                assert new.call("EXISTS", key("a"))
            await subscribed(new, "a")


async def test_cost_of_a_burst_of_refusals_is_linear(own_server: Server) -> None:
    count = 200
    async with Proxy(own_server) as proxy, aclosing(RedisStore(proxy.client(db=1))) as store:
        claim = await take(store, "a")
        await store.renew(claim, timeout=TIMEOUT)
        demote(own_server)
        (connection,) = proxy.connections
        later_refusals = proxy.reply(nth=2, connection=connection).hold()
        first, *others = [asyncio.create_task(store.renew(claim, timeout=TIMEOUT)) for _ in range(count)]
        await asyncio.wait([first])

        # These requests wait for a new connection while the other refusals arrive.
        handshake = proxy.request("SELECT", times=None).hold()
        queued = [asyncio.create_task(store.renew(claim, timeout=TIMEOUT)) for _ in range(count)]
        await handshake.reached(timeout=TIMEOUT)
        original = Pipeline._dispatch  # noqa: SLF001 - otherwise, the cost shows only as a blocked event loop
        with mock.patch.object(Pipeline, "_dispatch", autospec=True, side_effect=original) as dispatch:
            later_refusals.release()
            await asyncio.wait(others)
        handshake.release()
        errors = await asyncio.gather(first, *others, *queued, return_exceptions=True)
    assert all(isinstance(error, StoreUnavailable) for error in errors)
    assert dispatch.call_count < 10 * count


async def test_connection_is_closed_after_its_last_refusal(own_server: Server) -> None:
    demote(own_server)
    async with Proxy(own_server) as proxy:
        pipeline = Pipeline(lambda: Connection(host="127.0.0.1", port=proxy.port), {"readonly"}, lambda: None)
        last_refusal = proxy.reply("SET", nth=2).hold()
        first, last = (pipeline.send([("SET", "a", 1)], 600) for _ in range(2))
        await first
        await asyncio.sleep(0.1)  # lets the check after the first refusal pass
        assert proxy.connections
        last_refusal.release()
        await last
        await eventually(lambda: not proxy.connections, TIMEOUT)
        await asyncio.gather(*pipeline.close(), return_exceptions=True)


async def test_lasting_refusal_causes_less_than_one_connection_per_second(own_server: Server) -> None:
    lose_replicas(own_server)
    async with Proxy(own_server) as proxy, aclosing(RedisStore(proxy.client())) as store:
        with store.watch("a", lambda _: None):
            await store.holder("a", timeout=TIMEOUT)
            await eventually(lambda: proxy.accepted == 2, TIMEOUT)
            began = time.monotonic()
            for _ in range(120):
                with pytest.raises(StoreUnavailable, match="replicas"):
                    await take(store, "a")
                await asyncio.sleep(0.05)
            assert 0 < proxy.accepted - 2 < time.monotonic() - began
