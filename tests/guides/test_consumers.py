"""The service in docs/guides/elections.md, with a real FastStream broker whose `stop()` waits for a slow message."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
from redis.asyncio import Redis

from aioelect import Elector
from support.commands import PATIENCE
from support.guides import read_block
from support.proxy import Proxy
from support.servers import Server
from support.wait import eventually

pytestmark = pytest.mark.full

TTL = 5
SLOW = 0  # this message takes until the test lets it finish
ORDERS = list(range(1, 11))


class Shop:
    """Instances that consume one queue. Two consumers at a time would lose updates of `done`."""

    def __init__(self, server: Server, redis: Redis, stack: AsyncExitStack) -> None:
        self.done: list[tuple[str, int]] = []
        self.is_busy = False
        self.stops: list[None] = []
        self.may_finish = asyncio.Event()
        self._server = server
        self._redis = redis
        self._stack = stack

    async def start(self, identity: str, store: Server | Proxy, kind: str, stop: str = "broker.stop()") -> Elector:
        from faststream.redis import RedisBroker, StreamSub

        async def handle(order: int) -> None:
            if order == SLOW:
                self.is_busy = True
                await self.may_finish.wait()
            done = self.done
            await asyncio.sleep(0.05)
            self.done = [*done, (identity, order)]

        broker = RedisBroker(self._server.url)
        if kind == "list":
            broker.subscriber(list="orders")(handle)
        else:
            broker.subscriber(stream=StreamSub("orders", group="shop", consumer=identity, max_records=1))(handle)
        replacements = {
            'print("starting the consumer")': "await broker.start()",
            'print("stopping the consumer")': f"stops.append(await {stop})",
            "asyncio.run(main())": "",
        }
        guide: dict[str, Any] = {"broker": broker, "stops": self.stops}
        exec(read_block("elections.md", "# service.py", replacements), guide)  # noqa: S102
        elector = Elector(store.url, "consumer", ttl=TTL, shutdown_timeout=0.1, identity=identity)
        return await self._stack.enter_async_context(elector.running(guide["work"]))

    async def publish(self, kind: str, order: int) -> None:
        from faststream.redis import RedisBroker

        async with RedisBroker(self._server.url) as broker:
            await (broker.publish(order, list="orders") if kind == "list" else broker.publish(order, stream="orders"))

    async def begin_slow_message(self, kind: str) -> None:
        async with asyncio.timeout(PATIENCE):
            while kind == "stream" and not await self._redis.exists("orders"):  # the group reads only later messages
                await asyncio.sleep(0.01)
        await self.publish(kind, SLOW)
        await eventually(lambda: self.is_busy, PATIENCE)

    async def finish_slow_message(self) -> None:
        await asyncio.sleep(1)  # without the decorator, the cleanup is cancelled in this time
        assert not self.done
        self.may_finish.set()
        await eventually(lambda: self.done, PATIENCE)

    async def check_that_only_one_consumes(self, kind: str, identity: str) -> None:
        for order in ORDERS:
            await self.publish(kind, order)
        await eventually(lambda: self.done[-1][1] == ORDERS[-1], PATIENCE)
        assert self.done == [("old", SLOW), *((identity, order) for order in ORDERS)]


@pytest.fixture
async def shop(server: Server, redis: Redis) -> AsyncIterator[Shop]:
    async with AsyncExitStack() as stack:
        shop = Shop(server, redis, stack)
        yield shop
        shop.may_finish.set()


async def test_leader_that_is_cut_off_stops_consuming(shop: Shop, server: Server, proxy: Proxy) -> None:
    await shop.start("old", proxy, "list")
    await shop.begin_slow_message("list")
    new = await shop.start("new", server, "list")
    proxy.black_hole()
    await eventually(lambda: new.is_leader, PATIENCE)
    proxy.heal()
    await shop.finish_slow_message()
    await eventually(lambda: shop.stops, PATIENCE)
    await shop.check_that_only_one_consumes("list", "new")


async def test_leader_that_steps_down_finishes_its_message_and_stops_consuming(shop: Shop, server: Server) -> None:
    old = await shop.start("old", server, "list")
    await shop.begin_slow_message("list")
    term = await old.wait_elected()
    new = await shop.start("new", server, "list")
    await new.request_step_down()
    await eventually(lambda: term.stopping, PATIENCE)
    await shop.finish_slow_message()
    await eventually(lambda: new.is_leader, PATIENCE)
    await shop.check_that_only_one_consumes("list", "new")


@pytest.mark.parametrize("stop", ["broker.stop()", "asyncio.shield(broker.stop())"])
async def test_leader_has_one_consumer_after_its_store_has_restarted_empty(
    shop: Shop, own_server: Server, stop: str
) -> None:
    elector = await shop.start("old", own_server, "stream", stop)
    await shop.begin_slow_message("stream")
    term = await elector.wait_elected()
    await own_server.arestart(keep_data=False)
    await eventually(lambda: not term.is_valid, PATIENCE)
    await shop.finish_slow_message()
    await eventually(lambda: elector.is_leader, PATIENCE)
    await shop.check_that_only_one_consumes("stream", "old")
