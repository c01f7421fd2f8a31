"""The advice on FastStream in docs/guides/consumers.md, with a real broker as the service of elections.md."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from redis.asyncio import Redis

from aioelect import Elector, LeaseLost, Term
from support.commands import PATIENCE
from support.guides import load_block, read_block
from support.proxy import Proxy
from support.servers import Server
from support.wait import eventually

pytestmark = pytest.mark.full

TTL = 5
SLOW = 0  # this message takes until the test lets it finish
ORDERS = list(range(1, 11))


def service(build: Callable[[], object], replacements: dict[str, str] | None = None, **names: object) -> Any:
    """Return the work of the guide to elections, with `build` instead of its class `Consumer`."""
    replacements = {"Consumer()": "build()", "asyncio.run(main())": "", **(replacements or {})}
    guide: dict[str, Any] = {"build": build, **names}
    exec(read_block("elections.md", "# service.py", replacements), guide)  # noqa: S102
    return guide["work"]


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

    async def start(self, identity: str, store: Server | Proxy, kind: str, stop: str = "consumer.stop()") -> Elector:
        from faststream.redis import RedisBroker, StreamSub

        async def handle(order: int) -> None:
            if order == SLOW:
                self.is_busy = True
                await self.may_finish.wait()
            done = self.done
            await asyncio.sleep(0.05)
            self.done = [*done, (identity, order)]

        def build() -> RedisBroker:
            broker = RedisBroker(self._server.url)
            if kind == "list":
                broker.subscriber(list="orders")(handle)
            else:
                broker.subscriber(stream=StreamSub("orders", group="shop", consumer=identity, max_records=1))(handle)
            return broker

        work = service(build, {"await consumer.stop()": f"stops.append(await {stop})"}, stops=self.stops)
        elector = Elector(store.url, "consumer", ttl=TTL, shutdown_timeout=0.1, identity=identity)
        return await self._stack.enter_async_context(elector.running(work))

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


@pytest.mark.parametrize("stop", ["consumer.stop()", "asyncio.shield(consumer.stop())"])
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


@pytest.mark.parametrize(
    ("server_version", "option"), [("redis-8.8", "claim_min_idle_time"), ("redis-6.2", "min_idle_time")]
)
@pytest.mark.parametrize("fault", ["is cancelled", "raises LeaseLost", "hangs until its timeout"])
async def test_stream_subscriber_loses_no_message(server: Server, redis: Redis, option: str, fault: str) -> None:
    from faststream.redis import RedisBroker, StreamSub

    done: set[int] = set()
    interrupted: list[int] = []

    async def handle(order: int) -> None:
        if order == 5 and not interrupted:
            interrupted.append(order)
            if fault == "hangs until its timeout":
                async with asyncio.timeout(0.2):
                    await asyncio.Event().wait()
            (await elector.wait_elected()).resign()
            if fault == "raises LeaseLost":
                raise LeaseLost("the lock is lost", name="consumer", reason="taken", token=1)
            await asyncio.Event().wait()
        done.add(order)

    def build() -> RedisBroker:
        broker = RedisBroker(server.url, graceful_timeout=0.1)
        common: dict[str, Any] = {"group": "billing", "consumer": "leader", "max_records": 1}
        claiming: dict[str, Any] = {**common, option: 500}
        broker.subscriber(stream=StreamSub("orders", **claiming))(handle)
        if option == "min_idle_time":
            broker.subscriber(stream=StreamSub("orders", **common))(handle)
        return broker

    async with RedisBroker(server.url) as publisher:
        for order in range(30):
            await publisher.publish(order, stream="orders")
    elector = Elector(server.url, "consumer", ttl=TTL)
    create_group = load_block("consumers.md", "create_group", {"asyncio.run(main())": ""}).create_group
    setup = {"await consumer.start()": "await create_group(redis); await consumer.start()"}
    async with elector.running(service(build, setup, create_group=create_group, redis=redis)):
        await eventually(lambda: len(done) == 30 and not server.call("XPENDING", "orders", "billing")[0], PATIENCE)
    assert interrupted == [5]


async def test_broker_that_is_built_in_each_term_receives_messages_after_a_failed_stop(
    own_server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    from faststream.redis import RedisBroker

    done: list[int] = []

    async def handle(order: int) -> None:
        done.append(order)

    def build() -> RedisBroker:
        broker = RedisBroker(own_server.url)
        broker.subscriber("orders")(handle)
        return broker

    def is_subscribed() -> bool:
        return bool(own_server.call("PUBSUB", "CHANNELS", "orders"))

    async with Elector(own_server.url, "consumer", ttl=TTL).running(service(build)):
        await eventually(is_subscribed, PATIENCE)
        own_server.kill()
        await eventually(lambda: "the work raised" in caplog.text, PATIENCE)
        await own_server.astart()
        await eventually(is_subscribed, PATIENCE)
        async with RedisBroker(own_server.url) as publisher:
            for order in ORDERS:
                await publisher.publish(order, "orders")
        await eventually(lambda: ORDERS[-1] in done, PATIENCE)
    assert done == ORDERS


async def test_leader_whose_ping_fails_gives_way(server: Server, proxy: Proxy) -> None:
    from faststream.redis import RedisBroker

    done: list[int] = []

    async def handle(order: int) -> None:
        done.append(order)

    async def watch(term: Term, broker: RedisBroker) -> None:
        async for _ in term.every(0.2):
            if not await broker.ping(2):
                raise ConnectionError("no ping")

    def work(url: str) -> Any:
        def build() -> RedisBroker:
            broker = RedisBroker(url, graceful_timeout=1)
            broker.subscriber(list="orders")(handle)
            return broker

        setup = {"await consumer.start()": "await consumer.start(); term.start_soon(watch, term, consumer)"}
        return service(build, setup, watch=watch)

    # With run(), it has only one term. Started without a connection, FastStream would leave failed tasks behind.
    old = asyncio.create_task(Elector(server.url, "consumer", ttl=TTL).run(work(proxy.url)))
    async with RedisBroker(server.url) as publisher:
        await publisher.publish(1, list="orders")
        await eventually(lambda: done, PATIENCE)
        async with Elector(server.url, "consumer", ttl=TTL).running(work(server.url)):
            proxy.refuse()
            proxy.cut()
            with pytest.raises(ConnectionError, match="no ping"):
                await asyncio.wait_for(old, PATIENCE)
            await publisher.publish(2, list="orders")
            await eventually(lambda: done == [1, 2], PATIENCE)
