"""Both stores keep working when the server is busy or slow, and their cost doesn't grow with more instances."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import pytest

from aioelect import Elector, FencedLock, Lease, ReadWriteLock, Semaphore, StoreUnavailable
from aioelect.stores import AdvisoryStore, PostgresStore
from aioelect.stores.abc import Claim, Store
from support.counting import count_iterations
from support.pgbouncer import via
from support.postgres import Postgres, execute, hanging, sessions
from support.proxy import Proxy
from support.terms import renew_once
from support.wait import eventually

TIMEOUT = 30
LONG = 300

both_stores = pytest.mark.parametrize("store_class", [PostgresStore, AdvisoryStore])


@pytest.fixture
async def proxy(shared_postgres: Postgres) -> AsyncIterator[Proxy]:
    async with Proxy(shared_postgres, raw=True) as proxy:
        yield proxy


@pytest.fixture
def url(postgres: str, proxy: Proxy) -> str:
    """The URL of a database that has the schema, through the proxy."""
    execute(postgres, ";".join(PostgresStore(postgres).ddl))
    return via(postgres, proxy.port)


def requests(proxy: Proxy, containing: bytes = b"") -> int:
    """Count the executions of prepared statements, each of which begins with a Bind message."""
    return sum(command.args[0].startswith(b"B") and containing in command.args[0] for command in proxy.commands)


async def hold(lock: FencedLock | Semaphore, seconds: float = 0, times: int = 1) -> None:
    for _ in range(times):
        async with lock:
            await asyncio.sleep(seconds)


@pytest.mark.parametrize(("store_class", "burst"), [(PostgresStore, 2000), (AdvisoryStore, 200)])
async def test_held_lock_survives_a_burst_of_acquisitions(
    postgres: str, store_class: Callable[[str], Store], burst: int
) -> None:
    store = store_class(postgres)
    async with FencedLock(store, "held") as term:
        await asyncio.gather(*(hold(FencedLock(store, str(n))) for n in range(burst)))
        await renew_once(term)


@pytest.mark.parametrize(("option", "argument", "limit"), [("", None, 3), ("5", None, 5), ("5", 4, 4)])
async def test_load_uses_no_more_connections_than_the_limit(
    url: str, proxy: Proxy, option: str, argument: int | None, limit: int
) -> None:
    store = PostgresStore(f"{url}?max_connections={option}" if option else url, max_connections=argument)
    claims = [Claim(f"lock-{n}", f"{n:032x}", LONG, "pod", f"{n:016x}") for n in range(300)]
    with store.watch("a", lambda _: None):
        await asyncio.gather(*(store.acquire(claim, queue=False, timeout=TIMEOUT) for claim in claims))
        await asyncio.gather(*(store.renew(claim, timeout=TIMEOUT) for claim in claims))
        await eventually(lambda: proxy.accepted >= limit, TIMEOUT)
    assert proxy.accepted == limit


async def test_silent_connection_fails_no_caller_even_without_waiting(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    await store.holder("a", timeout=TIMEOUT)
    silence = proxy.request(connection=0).hold()
    await asyncio.gather(*(hold(FencedLock(store, str(n), wait=0)) for n in range(20)))
    assert silence.hits


async def test_silent_connection_gets_one_spare_until_it_responds(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    await store.holder("a", timeout=TIMEOUT)
    silence = proxy.reply(connection=0).hold()
    with pytest.raises(StoreUnavailable):
        await store.holder("a", timeout=0.2)
    await asyncio.gather(*(store.holder("a", timeout=TIMEOUT) for _ in range(10)))
    assert proxy.connections == [0, 1]
    silence.release()
    await eventually(lambda: len(proxy.connections) == 1, 9)  # sooner than the store closes a silent connection


async def test_silent_spare_is_replaced_too(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    await store.holder("a", timeout=TIMEOUT)
    for connection in range(3):
        proxy.reply(connection=connection).hold()
        with pytest.raises(StoreUnavailable):
            await store.holder("a", timeout=0.5)
        await store.holder("a", timeout=4)
        await eventually(lambda: len(proxy.connections) <= 2, TIMEOUT)


async def test_silent_connection_gets_a_spare_after_a_slow_reply(url: str, proxy: Proxy) -> None:
    async def responds() -> bool:
        with suppress(StoreUnavailable):
            return await store.holder("a", timeout=0.5) is None
        return False

    store = PostgresStore(url)
    await store.holder("a", timeout=TIMEOUT)
    proxy.reply().delay(0.5)
    await store.holder("a", timeout=TIMEOUT)
    silence = proxy.reply(connection=0).hold()
    patient = asyncio.create_task(store.holder("a", timeout=LONG))
    await silence.reached()
    await eventually(responds, TIMEOUT)
    silence.release()
    await patient


def test_uncontended_lock_takes_ten_iterations_of_the_event_loop(postgres: str) -> None:
    store = PostgresStore(postgres)
    assert 0 < count_iterations(lambda: FencedLock(store, "a", ttl=LONG)) <= 10


async def test_thousand_locks_can_be_acquired_and_released_concurrently(postgres: str) -> None:
    store = PostgresStore(postgres)
    terms = await asyncio.gather(*(Lease(store, str(n), ttl=LONG).try_acquire() for n in range(1000)))
    assert await asyncio.gather(*(term.release() for term in terms if term)) == [True] * 1000
    # A caller waits for its release only briefly, so the remaining releases finish in the background.
    await eventually(lambda: not execute(postgres, "SELECT name FROM aioelect.locks"), TIMEOUT)


async def test_simultaneous_renewals_share_a_request(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    claims = [Claim(f"lock-{n}", f"{n:032x}", LONG, "pod", "0" * 16) for n in range(50)]
    for claim in claims:
        await store.acquire(claim, queue=False, timeout=TIMEOUT)
    proxy.commands.clear()
    assert all(await asyncio.gather(*(store.renew(claim, timeout=TIMEOUT) for claim in claims)))
    assert requests(proxy, b"lock-") == 1


async def test_free_read_takes_two_round_trips_beside_many_readers(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    claims = [Claim("catalog", f"owner-{n}", LONG, "pod", f"waiter-{n}", shared=True) for n in range(200)]
    await asyncio.gather(*(store.acquire(claim, queue=False, timeout=TIMEOUT) for claim in claims))
    proxy.commands.clear()
    async with ReadWriteLock(store, "catalog", ttl=LONG).read():
        assert requests(proxy, b"catalog") == 1
    await eventually(lambda: requests(proxy, b"catalog") == 2, TIMEOUT)
    assert len(await store.readers("catalog", timeout=TIMEOUT)) == 200


async def test_semaphore_needs_few_requests_per_term(url: str, proxy: Proxy) -> None:
    in_use: set[int] = set()

    async def work(store: Store) -> None:
        for _ in range(5):
            async with Semaphore(store, "api", permits=20, ttl=LONG) as term:
                assert term.permit not in in_use
                in_use.add(term.permit)
                await asyncio.sleep(0.05)
                in_use.remove(term.permit)

    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(*map(work, [PostgresStore(url) for _ in range(3)] * 20))
    assert requests(proxy) / 300 < 10


@pytest.mark.parametrize("instances", [3, 15])
async def test_requests_per_term_do_not_depend_on_the_number_of_instances(
    url: str, proxy: Proxy, instances: int
) -> None:
    locks = [FencedLock(PostgresStore(url), "hot", ttl=LONG) for _ in range(instances)]
    async with asyncio.timeout(TIMEOUT):
        await asyncio.gather(*(hold(lock, 0.01, times=150 // instances) for lock in locks))
    assert requests(proxy, b"hot") / 150 < 7


@both_stores
async def test_leader_keeps_its_term_when_the_server_becomes_slow(
    url: str, proxy: Proxy, store_class: Callable[[str], Store]
) -> None:
    store = store_class(url)
    async with Elector(store, "leader", ttl=5) as elector:
        term = await elector.wait_elected()
        await renew_once(term)  # waits for the connection for renewals, which is opened in the background
        before = await store.holder("leader", timeout=TIMEOUT)
        opened = proxy.accepted  # a busy machine may have caused spare connections already
        proxy.reply(times=None).delay(1)  # a fifth of the ttl, like 3 s at the default
        await hold(FencedLock(store, "free", wait=TIMEOUT))
        for _ in range(50):
            assert elector.is_leader
            await asyncio.sleep(0.1)
        proxy.clear()
        holder = await store.holder("leader", timeout=TIMEOUT)
        assert holder and before and holder.token == before.token
    assert proxy.accepted - opened <= (5 if store_class is PostgresStore else 9)


async def test_many_locks_are_kept_when_the_server_becomes_slow(url: str, proxy: Proxy) -> None:
    store = PostgresStore(url)
    terms = [await FencedLock(store, str(n), ttl=10).acquire() for n in range(30)]
    await renew_once(terms[0])
    proxy.reply(times=None).delay(2)  # a renewal that has to wait for another batch has only ttl/15 to spare
    await asyncio.sleep(16)
    assert all(term.is_valid for term in terms)
    proxy.clear()
    await asyncio.gather(*(term.release() for term in terms))


@both_stores
async def test_connecting_may_take_longer_than_a_request(
    url: str, proxy: Proxy, store_class: Callable[[str], Store]
) -> None:
    proxy.reply(times=None).delay(0.8)  # connecting takes three round trips, and the first timeout is 2.1 s
    await hold(FencedLock(store_class(url), "a", wait=TIMEOUT))


async def test_dead_connections_are_replaced_before_the_deadline(postgres: str) -> None:
    store = PostgresStore(postgres)
    terms = [await FencedLock(store, str(n), ttl=4).acquire() for n in range(20)]
    await renew_once(terms[0])
    with hanging(*sessions(postgres)):
        await asyncio.sleep(4)
        assert all(term.is_valid for term in terms)
    await asyncio.gather(*(term.release() for term in terms))
