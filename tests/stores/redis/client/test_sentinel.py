"""Discovering the master through Sentinel, and following it after a failover."""

import asyncio
import gc
import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, suppress
from typing import TypeVar

import pytest
from redis.asyncio import Sentinel

from aioelect import (
    FencedLock,
    Lease,
    LeaseLost,
    StoreRejected,
    StoreUnavailable,
)
from aioelect.stores import RedisStore
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, cycle, key, subscribed, take
from support.sentinels import announce, lone_sentinels, store_behind
from support.servers import Server, ServerFailed, free_port
from support.topologies import SentinelGroup
from support.wait import eventually

T = TypeVar("T")


async def test_hung_sentinels_block_neither_acquisition_nor_renewal(sentinel: SentinelGroup, name: str) -> None:
    sentinel.sentinels[0].pause()
    async with FencedLock(sentinel.client(), name, ttl=LONG, wait=TIMEOUT) as term:
        for other in sentinel.sentinels:
            other.pause()
        for _ in range(2):
            await asyncio.sleep(0.2)
            await term.renew()


async def test_holder_and_waiter_follow_a_failover(sentinel: SentinelGroup, name: str) -> None:
    store = RedisStore(sentinel.client(), min_replicas=1)
    claim = await take(store, name)
    waiter = asyncio.create_task(FencedLock(sentinel.client(), name, ttl=LONG).acquire())
    await subscribed(sentinel.master, name)
    sentinel.master.kill()
    await subscribed(await sentinel.promoted(40), name)
    assert await store.release(claim, timeout=TIMEOUT)
    await (await waiter).release()


async def test_subscription_leaves_a_frozen_master(sentinel: SentinelGroup, name: str) -> None:
    store = RedisStore(sentinel.client())
    with store.watch(name, lambda _: None):
        await subscribed(sentinel.master, name)
        sentinel.master.pause()
        new = await sentinel.promoted(40)
        await store.holder(name, timeout=TIMEOUT)
        await subscribed(new, name)


async def test_old_master_that_keeps_running_is_no_longer_used(sentinel: SentinelGroup, name: str) -> None:
    store = RedisStore(sentinel.client())
    claim = await take(store, name)
    await eventually(lambda: sentinel.replica.call("EXISTS", key(name)), TIMEOUT)
    sentinel.master.call("ACL", "SETUSER", "default", "-slaveof", "-replicaof", "-client")  # so it is never demoted

    def fail_over() -> bool:
        with suppress(ServerFailed):  # the sentinel may not trust the replica yet
            return bool(sentinel.sentinels[0].call("SENTINEL", "FAILOVER", sentinel.name))
        return False

    await eventually(fail_over, TIMEOUT)
    new = await sentinel.promoted()
    new.call("DEL", key(name))
    assert not await store.renew(claim, timeout=TIMEOUT)
    assert sentinel.master.call("EXISTS", key(name))


@pytest.fixture
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep requests from timing out, because their retries would ask the sentinels too."""
    monkeypatch.setattr("aioelect._core.timing.renewal_timeout", lambda _: LONG)


async def replace_master_during(request: Awaitable[T], sentinel: Server, old: Server, new: Server) -> T:
    """Stall the old master, replace it while the request waits, and resume it. Return the request's result."""
    old.call("CLIENT", "PAUSE", LONG * 1000, "WRITE")
    result = asyncio.ensure_future(request)
    await eventually(lambda: re.search(rb"flags=b .*cmd=eval", old.call("CLIENT", "LIST")), TIMEOUT)
    announce(sentinel, new, epoch=1)
    await asyncio.wait({result}, timeout=TIMEOUT)
    old.call("CLIENT", "UNPAUSE")
    return await result


@pytest.mark.full
@pytest.mark.usefixtures("long_timeouts")
async def test_waiting_acquisition_is_not_granted_by_a_replaced_master(make_server: Callable[..., Server]) -> None:
    old, new = make_server(), make_server()
    (sentinel,), store = lone_sentinels(make_server, old)
    await cycle(store, "earlier")
    acquisition = Lease(store, "a", ttl=LONG, wait=LONG).acquire()
    term = await replace_master_during(acquisition, sentinel, old, new)
    assert await Lease(new.client(), "a", ttl=LONG).try_acquire() is None
    assert await term.release()


@pytest.mark.full
@pytest.mark.usefixtures("long_timeouts")
async def test_waiting_renewal_is_not_confirmed_by_a_replaced_master(make_server: Callable[..., Server]) -> None:
    old, new = make_server(), make_server()
    (sentinel,), store = lone_sentinels(make_server, old)
    term = await Lease(store, "a", ttl=LONG).acquire()
    await take(RedisStore(new.client()), "a")
    with pytest.raises(LeaseLost, match="another holder"):
        await replace_master_during(term.renew(), sentinel, old, new)


@pytest.mark.full
@pytest.mark.parametrize("ended_by", ["reply", "aclose"])
async def test_sentinels_are_asked_only_while_a_request_waits(
    make_server: Callable[..., Server], ended_by: str
) -> None:
    async def is_quiet() -> bool:
        proxy.commands.clear()
        await asyncio.sleep(1.5)
        return not proxy.commands

    master = make_server()
    (sentinel,), _ = lone_sentinels(make_server, master)
    async with Proxy(sentinel) as proxy, aclosing(store_behind(proxy)) as store:
        master.pause()
        request = asyncio.ensure_future(store.holder("a", timeout=LONG))
        await eventually(lambda: len(proxy.names("SENTINEL")) >= 4, TIMEOUT)
        if ended_by == "reply":
            master.resume()
        else:
            await store.aclose()
        await asyncio.gather(request, return_exceptions=True)
        await eventually(is_quiet, 6)  # after 10 s, the idle store would be closed anyway


@pytest.mark.full
async def test_slow_master_that_is_not_replaced_loses_no_term(make_server: Callable[..., Server]) -> None:
    sentinel = make_server(mode="sentinel")
    async with Proxy(make_server()) as master:
        sentinel.call("SENTINEL", "MONITOR", "main", "127.0.0.1", master.port, 9)
        client = Sentinel([("127.0.0.1", sentinel.port)]).master_for("main")
        async with FencedLock(client, "a", ttl=8, wait=TIMEOUT) as term:
            slow = master.reply(lambda command: key("a").encode() in command.args, times=None).delay(0.8)
            await asyncio.sleep(term.remaining() + 1)
            assert term.is_valid and slow.hits


async def test_no_socket_leaks_if_the_loop_ends_while_connections_close(sentinel: SentinelGroup, name: str) -> None:
    async def main(turns: int) -> None:
        async with FencedLock(sentinel.client(), name, ttl=LONG, wait=TIMEOUT):
            pass
        gc.collect()  # the client is collected, so its connections begin to close
        for _ in range(turns):
            await asyncio.sleep(0)

    for turns in range(12):
        await asyncio.to_thread(asyncio.run, main(turns))
    gc.collect()  # an unclosed socket would cause a ResourceWarning


async def test_unreachable_sentinel_raises_without_showing_the_password() -> None:
    client = Sentinel([("127.0.0.1", free_port())], sentinel_kwargs={"password": "hunter2"}).master_for("main")
    with pytest.raises(StoreUnavailable, match="no sentinel") as raised:
        await take(RedisStore(client), "a")
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("fault", [Server.kill, Server.pause])
async def test_last_known_master_outlasts_idle_connections(
    sentinel: SentinelGroup, name: str, fault: Callable[[Server], None]
) -> None:
    store = RedisStore(sentinel.client())
    claim = await take(store, name)
    await store.aclose()  # as after 20 idle seconds
    for one in sentinel.sentinels:
        fault(one)
    assert await store.renew(claim, timeout=TIMEOUT)
    await cycle(store, "another")


async def test_slow_sentinels_find_the_master(shared_sentinel: SentinelGroup, name: str) -> None:
    async with AsyncExitStack() as stack:
        proxies = [await stack.enter_async_context(Proxy(one)) for one in shared_sentinel.sentinels]
        for proxy in proxies:
            proxy.reply(times=None).delay(1)
        store = RedisStore(Sentinel([("127.0.0.1", proxy.port) for proxy in proxies]).master_for("main"))
        stack.push_async_callback(store.aclose)
        await cycle(store, name)


async def test_wrong_sentinel_password_is_rejected(make_server: Callable[..., Server]) -> None:
    addresses = [("127.0.0.1", make_server(mode="sentinel", requirepass="right").port), ("127.0.0.1", free_port())]
    client = Sentinel(addresses, sentinel_kwargs={"password": "hunter2"}).master_for("main")
    with pytest.raises(StoreRejected, match="password"):
        await take(RedisStore(client), "a")
