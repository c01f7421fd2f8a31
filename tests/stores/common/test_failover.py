"""Frozen, failing and paused servers. Each address is a fault proxy in front of the same real server."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, suppress

import pytest

from aioelect import FencedLock, StoreUnavailable
from aioelect._core.names import job_lock_name, partition_name, slot_name
from aioelect.stores import ConsulStore, EtcdStore, KubernetesStore, ZooKeeperStore
from aioelect.stores._common.failover import Deadline, Failover
from aioelect.stores.abc import Claim, Granted, ListingStore, RecordStore
from aioelect.testing import virtual_time
from support.claims import new_claim
from support.proxy import Proxy
from support.wait import eventually

pytestmark = pytest.mark.full

with_several_addresses = pytest.mark.parametrize("kind", ["etcd", "zookeeper", "consul"])
on_all = pytest.mark.parametrize("kind", ["etcd", "zookeeper", "consul", "kubernetes"])

NewStore = Callable[..., RecordStore]


@pytest.fixture
async def proxies(kind: str, request: pytest.FixtureRequest) -> AsyncIterator[tuple[Proxy, Proxy]]:
    server = request.getfixturevalue(kind)

    def new() -> Proxy:
        proxy: Proxy = server.proxy() if kind == "kubernetes" else Proxy(server.members[0], raw=True)
        return proxy

    async with new() as first, new() as second:
        yield first, second


@pytest.fixture
def first(proxies: tuple[Proxy, Proxy]) -> Proxy:
    return proxies[0]


@pytest.fixture
def second(proxies: tuple[Proxy, Proxy]) -> Proxy:
    return proxies[1]


@pytest.fixture
async def new_store(kind: str, name: str, proxies: object, request: pytest.FixtureRequest) -> AsyncIterator[NewStore]:
    """Return a factory of stores that list the given proxies, in that order."""
    server = request.getfixturevalue(kind)
    async with AsyncExitStack() as stack:

        def new(*listed: Proxy) -> RecordStore:
            hosts = [f"127.0.0.1:{proxy.port}" for proxy in listed]
            store: RecordStore
            match kind:
                case "kubernetes":
                    server.allow("list")
                    store = KubernetesStore(lambda: server.client(via=listed[0]))
                case "zookeeper":
                    store = ZooKeeperStore(hosts, prefix=name)
                case _:
                    urls = [f"http://{host}" for host in hosts]
                    store = EtcdStore(urls, prefix=name) if kind == "etcd" else ConsulStore(urls, prefix=name)
            stack.push_async_callback(store.aclose)
            return store

        yield new


@with_several_addresses
async def test_first_requests_skip_a_frozen_server(new_store: NewStore, first: Proxy, second: Proxy) -> None:
    first.black_hole()
    async with FencedLock(new_store(first, second), "a", wait=0):
        assert await new_store(first, second).holder("a", timeout=4)
        store = new_store(first, second)
        assert isinstance(store, ListingStore) and await store.names(timeout=4) == ["a"]
    assert first.accepted == 3  # Each store has tried the frozen server once.


@on_all
async def test_single_attempt_is_repeated_on_a_new_connection(new_store: NewStore, first: Proxy) -> None:
    stuck = first.request(connection=0, times=None).hold()
    async with FencedLock(new_store(first), "a", wait=0):
        assert stuck.hits


@with_several_addresses
async def test_failed_server_is_tried_again_while_the_other_is_frozen(
    new_store: NewStore, first: Proxy, second: Proxy
) -> None:
    """ZooKeeper's followers close their connections while they replace a frozen leader."""
    electing = first.request(times=None).cut()
    second.black_hole()
    reading = asyncio.create_task(new_store(first, second).holder("a", timeout=6))
    await eventually(lambda: electing.hits and second.accepted)
    electing.remove()
    assert await reading is None


@with_several_addresses
async def test_watch_follows_the_requests_to_the_next_server(new_store: NewStore, first: Proxy, second: Proxy) -> None:
    store, hints = new_store(first, second), list[float]()
    with store.watch_record("a", hints.append):
        await eventually(lambda: hints, timeout=20)
        first.black_hole()
        hints.clear()
        await store.read_record("a", timeout=2)
        await eventually(lambda: hints, timeout=20)


@on_all
async def test_connections_to_a_paused_server_do_not_grow_with_the_locks(
    new_store: NewStore, first: Proxy, kind: str
) -> None:
    store, claims = new_store(first), [new_claim(str(number)) for number in range(100)]
    await asyncio.gather(*(store.acquire(claim, queue=False, timeout=60) for claim in claims))

    async def renew_after_another_attempt(number: int, claim: Claim) -> bool:
        abandoned = asyncio.create_task(store.renew(claim, timeout=60))
        await asyncio.sleep(0.01 * number)
        abandoned.cancel()
        with suppress(asyncio.CancelledError):
            await abandoned
        given_up.append(claim)
        return await store.renew(claim, timeout=60)

    given_up: list[Claim] = []
    first.black_hole()
    renewals = asyncio.gather(*(renew_after_another_attempt(*each) for each in enumerate(claims)))
    await eventually(lambda: len(given_up) == len(claims), timeout=20)
    first.heal()
    assert all(await renewals)
    assert first.accepted <= 2 * {"etcd": 24, "zookeeper": 1}.get(kind, 8)  # including one spare set


@on_all
async def test_closing_the_store_fails_the_requests_in_flight(new_store: NewStore, first: Proxy) -> None:
    store, request = new_store(first), first.request().hold()
    reading = asyncio.create_task(store.holder("a", timeout=50))
    await request.reached(timeout=20)
    await store.aclose()
    with pytest.raises(StoreUnavailable, match="closed"):
        await reading


@on_all
async def test_internal_names_are_held_and_listed(new_store: NewStore, first: Proxy) -> None:
    store = new_store(first)
    names = [partition_name("orders", 7), slot_name("jobs:web", 0), job_lock_name("é" * 100, "a/b" * 60 + "#3")]
    for name in names:
        assert isinstance(await store.acquire(new_claim(name), queue=False, timeout=20), Granted)
        assert await store.holder(name, timeout=20)
    assert isinstance(store, ListingStore) and await store.names(timeout=20) == sorted(names)


@pytest.mark.parametrize("kind", ["etcd", "consul"])
async def test_requests_that_queue_for_a_slow_server_go_to_the_next_one(
    new_store: NewStore, first: Proxy, second: Proxy
) -> None:
    store = new_store(first, second)
    await store.read_record("warm-up", timeout=40)
    first.request(times=None).delay(0.5)  # far below a quarter of the timeout, so the server never falls silent
    second_was_asked = second.request(times=None).delay(0)
    await asyncio.gather(*(store.read_record("slow", timeout=20) for _ in range(600)))
    await asyncio.wait_for(second_was_asked.reached(), 1)


class SlowClient:
    """A client whose server takes 1.5 s for each reply."""

    is_connecting = is_logging_in = is_broken = False

    def __init__(self, address: str) -> None:
        self.address = address

    async def request(self, log: list[str]) -> None:
        log.append(self.address)
        await asyncio.sleep(1.5)

    async def aclose(self) -> None:
        pass


@virtual_time
async def test_request_is_not_repeated_because_another_has_a_shorter_timeout() -> None:
    patient, impatient = list[str](), list[str]()
    async with aclosing(Failover("etcd", ["a", "b"], SlowClient, concurrency=8)) as failover:
        await asyncio.gather(
            failover.request(lambda client: client.request(patient), Deadline(8)),
            failover.request(lambda client: client.request(impatient), Deadline(2)),
        )
    assert (patient, impatient) == (["a"], ["a", "b"])


@virtual_time
async def test_client_that_keeps_replying_is_not_replaced_when_other_requests_time_out() -> None:
    clients: set[SlowClient] = set()

    async def send(client: SlowClient) -> None:
        clients.add(client)
        await client.request([])

    async with aclosing(Failover("etcd", ["a"], SlowClient, concurrency=8)) as failover:
        # Both clients have more requests than connections, so the requests with a short timeout never get a reply.
        backlog: list[asyncio.Task[None]] = []
        for _ in range(3):
            for _ in range(2):
                backlog += [asyncio.create_task(failover.request(send, Deadline(60))) for _ in range(50)]
                await asyncio.sleep(1.1)
            with pytest.raises(StoreUnavailable):
                await failover.request(send, Deadline(2))
        await asyncio.gather(*backlog)
    assert len(clients) == 2  # including the spare one
