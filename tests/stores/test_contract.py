"""The contract that every store must fulfil, and a test of each primitive on every store."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import pytest

from aioelect import Elector, FencedLock, Lease, Partitions, Run, Scheduler, Semaphore, stores
from aioelect.scheduler import FinishedRun, JobStatus
from aioelect.stores import (
    Claim,
    DiagnosingStore,
    ForceReleaseStore,
    Granted,
    Held,
    ListingStore,
    QueueingStore,
    RecordStore,
    Store,
)
from aioelect.testing import Faults
from support.programs import REDIS_VERSIONS
from support.wait import eventually

TIMEOUT = 10
LONG = 30  # a ttl that no test waits for
SHORT = 2

WITH_RECORDS = [
    "memory",
    "sqlite",
    "redis",
    *REDIS_VERSIONS,
    "kvrocks",
    "sentinel",
    "cluster",
    "postgres",
    "etcd",
    "kubernetes",
    "zookeeper",
    "consul",
]
EXPIRING = [*WITH_RECORDS, "quorum"]
ALL = [*EXPIRING, "advisory"]
ON_REDIS = ["redis", *REDIS_VERSIONS, "kvrocks", "sentinel", "cluster"]
WITH_QUEUE = ["memory", "sqlite", *ON_REDIS, "postgres", "etcd"]
WITH_DIAGNOSIS = ["sqlite", *ON_REDIS, "quorum", "postgres", "advisory", "etcd", "kubernetes"]

NewStore = Callable[[], Store]


def on(kinds: list[str]) -> pytest.MarkDecorator:
    quick = ("memory", "sqlite", "redis")
    return pytest.mark.parametrize(
        "kind", [k if k in quick else pytest.param(k, marks=pytest.mark.full) for k in kinds]
    )


@pytest.fixture
def memory() -> stores.MemoryStore:
    return stores.MemoryStore()


@pytest.fixture
def factory(kind: str, request: pytest.FixtureRequest) -> NewStore:
    """Creates stores on the same servers. Each store stands for a separate process."""
    fixture = request.getfixturevalue
    match kind:
        case "memory":
            shared = fixture("memory")
            return lambda: Faults(shared)
        case "sqlite":
            path = fixture("tmp_path") / "locks.db"
            return lambda: stores.SqliteStore(path)
        case "postgres" | "advisory":
            url = fixture("postgres")
            return lambda: stores.PostgresStore(url) if kind == "postgres" else stores.AdvisoryStore(url)
        case "etcd":
            urls = fixture("etcd").urls
            return lambda: stores.EtcdStore(urls)
        case "kubernetes":
            kubernetes = fixture("kubernetes")
            kubernetes.allow("list")
            return lambda: stores.KubernetesStore(kubernetes.client)
        case "zookeeper":
            hosts, prefix = fixture("zookeeper").hosts, fixture("name")
            return lambda: stores.ZooKeeperStore(hosts, prefix=prefix)
        case "consul":
            urls, prefix = fixture("consul").urls, fixture("name")
            return lambda: stores.ConsulStore(urls, prefix=prefix)
        case "quorum":
            voters = [fixture("make_server")() for _ in range(3)]
            for voter in voters:  # as commission() does
                voter.call("HSET", "aioelect:quorum", "run", voter.info()["run_id"], "since", 0)
            return lambda: stores.QuorumStore([voter.client() for voter in voters], longest_ttl=LONG)
        case "kvrocks":
            servers = fixture("kvrocks")
        case "sentinel" | "cluster":
            servers = fixture(f"shared_{kind}")
        case _:
            servers = fixture("shared_servers")(None if kind == "redis" else kind)
    return lambda: stores.RedisStore(servers.client())


@pytest.fixture
async def new_store(factory: NewStore) -> AsyncIterator[NewStore]:
    async with AsyncExitStack() as stack:

        def new() -> Store:
            store = factory()
            stack.push_async_callback(store.aclose)
            return store

        yield new


@pytest.fixture
def store(new_store: NewStore) -> Store:
    return new_store()


@pytest.fixture
def operator(kind: str, new_store: NewStore, request: pytest.FixtureRequest) -> Store:
    """A store with its optional protocols, which `Faults` would hide."""
    return request.getfixturevalue("memory") if kind == "memory" else new_store()


def new_claim(name: str, ttl: float = LONG) -> Claim:
    return Claim(name, secrets.token_hex(16), ttl, "pod ä:1", secrets.token_hex(8))


async def ask(store: Store, claim: Claim) -> Granted | Held:
    return await store.acquire(claim, queue=False, timeout=TIMEOUT)


async def take(store: Store, claim: Claim) -> int:
    answer = await ask(store, claim)
    assert isinstance(answer, Granted)
    return answer.token or 0


@on(ALL)
async def test_only_the_holder_can_renew_or_release_a_lock(store: Store, name: str) -> None:
    ours, theirs = new_claim(name), new_claim(name)
    await take(store, ours)
    assert isinstance(await ask(store, theirs), Held)
    assert not await store.renew(theirs, timeout=TIMEOUT)
    assert not await store.release(theirs, timeout=TIMEOUT)
    assert await store.renew(ours, timeout=TIMEOUT)
    assert await store.release(ours, timeout=TIMEOUT)
    assert not await store.renew(ours, timeout=TIMEOUT)
    await take(store, theirs)
    assert not await store.release(ours, timeout=TIMEOUT)
    assert await store.release(theirs, timeout=TIMEOUT)


@on(ALL)
async def test_acquire_is_safe_to_repeat(store: Store, name: str) -> None:
    claim = new_claim(name)
    assert await take(store, claim) <= await take(store, claim)
    assert await store.release(claim, timeout=TIMEOUT)
    assert await store.holder(name, timeout=TIMEOUT) is None


@on(ALL)
async def test_locks_with_similar_names_are_independent(store: Store, name: str) -> None:
    for suffix in "", ":a", "-a", ":A", "/a", ":fence", " ü*'":
        await take(store, new_claim(name + suffix))


@on(EXPIRING)
async def test_unrenewed_lock_expires_after_its_ttl(new_store: NewStore, name: str) -> None:
    loop, store, dead = asyncio.get_running_loop(), new_store(), new_claim(name, SHORT)
    began = loop.time()
    token = await take(store, dead)
    async with FencedLock(new_store(), name, wait=20) as term:
        assert loop.time() - began >= SHORT - 0.002
        assert term.token > token
        assert not await store.renew(dead, timeout=TIMEOUT)


@on(EXPIRING)
async def test_holder_is_reported_with_its_identity_token_and_metadata(new_store: NewStore, name: str) -> None:
    token = await take(new_store(), new_claim(name)._replace(metadata='{"url":"a b"}'))
    other = new_store()
    holder = await other.holder(name, timeout=TIMEOUT)
    assert holder and (holder.identity, holder.token, holder.metadata) == ("pod ä:1", token, '{"url":"a b"}')
    assert holder.remaining and 0 < holder.remaining <= LONG + 1
    if isinstance(other, ListingStore):
        assert name in await other.names(timeout=TIMEOUT)


@on(EXPIRING)
async def test_since_is_the_time_of_the_acquisition_and_survives_a_renewal(new_store: NewStore, name: str) -> None:
    store, other, claim = new_store(), new_store(), new_claim(name)
    before = datetime.now(UTC)
    await take(store, claim)
    after = datetime.now(UTC)
    first = await other.holder(name, timeout=TIMEOUT)
    assert first and first.since and first.since.utcoffset() == timedelta(0)
    assert before - timedelta(seconds=1) <= first.since <= after + timedelta(seconds=1)
    assert await store.renew(claim, timeout=TIMEOUT)
    renewed = await other.holder(name, timeout=TIMEOUT)
    assert renewed and renewed.since == first.since

    await asyncio.sleep(0.002)  # some stores count in milliseconds
    await store.release(claim, timeout=TIMEOUT)
    await take(store, new_claim(name))
    successor = await other.holder(name, timeout=TIMEOUT)
    assert successor and successor.since and successor.since > first.since


@on(WITH_QUEUE)
@pytest.mark.parametrize("primitive", ["lock", "semaphore"])
async def test_waiters_are_listed_in_order_until_they_leave_the_queue(
    new_store: NewStore, operator: QueueingStore, name: str, primitive: str
) -> None:
    def new_lock(identity: str) -> FencedLock | Semaphore:
        if primitive == "lock":
            return FencedLock(new_store(), name, ttl=LONG, identity=identity)
        return Semaphore(new_store(), name, permits=1, ttl=LONG, identity=identity)

    async def expect_waiters(*identities: str) -> None:
        async def are_listed() -> bool:
            return tuple(await operator.waiters(name, timeout=TIMEOUT)) == identities

        await eventually(are_listed, LONG / 2)

    term = await new_lock("holder").acquire()
    assert not await operator.waiters(name, timeout=TIMEOUT)
    first = asyncio.create_task(new_lock("pod ä:2").acquire())
    await expect_waiters("pod ä:2")
    second = asyncio.create_task(new_lock("pod a:1").acquire())
    await expect_waiters("pod ä:2", "pod a:1")
    await term.release()
    term = await first
    await expect_waiters("pod a:1")
    second.cancel()
    await asyncio.wait({second})
    await expect_waiters()
    await term.release()


@on(WITH_DIAGNOSIS)
async def test_diagnosis_of_a_working_store_finds_no_error_and_leaves_locks_alone(
    store: DiagnosingStore, name: str
) -> None:
    await take(store, claim := new_claim(name))
    findings = await store.diagnose(timeout=TIMEOUT)
    assert findings and all(finding.check and finding.message for finding in findings)
    assert not [finding for finding in findings if finding.severity == "error"]
    assert all(finding.advice for finding in findings if finding.severity == "warning")
    assert await store.renew(claim, timeout=TIMEOUT)


@on(EXPIRING)
async def test_forced_release_requires_the_token_of_the_current_holder(
    store: Store, operator: ForceReleaseStore, name: str
) -> None:
    token = await take(store, claim := new_claim(name))
    assert not await operator.force_release(name, token - 1, timeout=TIMEOUT)
    assert await store.renew(claim, timeout=TIMEOUT)
    assert await operator.force_release(name, token, timeout=TIMEOUT)
    assert not await store.renew(claim, timeout=TIMEOUT)
    async with FencedLock(operator, name, ttl=LONG, wait=LONG / 2) as term:
        assert term.token > token
        assert not await operator.force_release(name, token, timeout=TIMEOUT)
        await term.renew()


@on(ALL)
async def test_min_hold_keeps_the_lock_after_its_release(new_store: NewStore, name: str) -> None:
    async with FencedLock(new_store(), name, ttl=LONG, min_hold=LONG):
        pass
    assert await Lease(new_store(), name).try_acquire() is None


@on(ALL)
async def test_contending_holders_never_overlap_and_their_tokens_increase(
    new_store: NewStore, name: str, kind: str
) -> None:
    """The timeout is shorter than the ttl, so this also checks that waiters are notified."""
    tokens: list[int] = []

    async def hold(store: Store) -> None:
        async with FencedLock(store, name, ttl=LONG) as term:
            before = len(tokens)
            await asyncio.sleep(0.01)
            assert len(tokens) == before
            tokens.append(before if kind == "advisory" else term.token)

    async with asyncio.timeout(LONG / 2):
        await asyncio.gather(*map(hold, [new_store() for _ in range(3)] * 5))
    assert tokens == sorted(set(tokens))


@on(ALL)
async def test_busy_process_does_not_starve_another_process(new_store: NewStore, name: str) -> None:
    busy, started, served = FencedLock(new_store(), name), asyncio.Event(), False

    async def hog() -> None:
        while not served:
            async with busy:
                started.set()
                await asyncio.sleep(0.01)

    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(hog())
        await started.wait()
        async with FencedLock(new_store(), name, wait=20):
            served = True


@on(ALL)
async def test_semaphore_grants_each_permit_once_and_hands_it_to_a_waiter(new_store: NewStore, name: str) -> None:
    terms = [await Semaphore(new_store(), name, permits=3, ttl=LONG, wait=0).acquire() for _ in range(3)]
    assert {term.permit for term in terms} == {0, 1, 2}
    fourth = asyncio.create_task(Semaphore(new_store(), name, permits=3, ttl=LONG).acquire())
    await asyncio.sleep(0.2)
    assert not fourth.done()
    await terms[1].release()
    terms.append(await asyncio.wait_for(fourth, LONG / 2))
    assert terms[3].permit == terms[1].permit
    await terms[3].renew()
    for term in terms:
        assert await term.release()


@on(WITH_RECORDS)
async def test_only_one_concurrent_write_of_a_record_succeeds(store: RecordStore, name: str) -> None:
    assert await store.read_record(name, timeout=TIMEOUT) is None
    assert not await store.write_record(name, "b", expected="a", timeout=TIMEOUT)
    for expected in None, "ä":
        won = await asyncio.gather(
            *(store.write_record(name, str(n), expected=expected, timeout=TIMEOUT) for n in range(5))
        )
        assert sum(won) == 1
        assert await store.write_record(name, "ä", expected=str(won.index(True)), timeout=TIMEOUT)
    await take(store, new_claim(name))
    assert await store.read_record(name, timeout=TIMEOUT) == "ä"


@on(WITH_RECORDS)
async def test_leader_is_observed_and_steps_down_on_request(new_store: NewStore, name: str) -> None:
    a, b, outsider = (Elector(new_store(), name, ttl=LONG, identity=identity) for identity in "abc")
    leaders = outsider.observe()
    assert await anext(leaders) is None
    async with asyncio.timeout(LONG / 2), a:
        assert (leader := await anext(leaders)) and leader.identity == "a"
        async with b:
            assert await outsider.request_step_down() == leader
            await b.wait_elected()
            assert not a.is_leader
    await leaders.aclose()


@on(WITH_RECORDS)
async def test_partitions_are_rebalanced_when_an_instance_joins_or_leaves(new_store: NewStore, name: str) -> None:
    a, b = (Partitions(new_store(), name, count=4, ttl=LONG, shutdown_timeout=0) for _ in range(2))
    async with a.running(lambda _: asyncio.Event().wait()):
        async with b.running(lambda _: asyncio.Event().wait()):
            await eventually(lambda: len(a.held) == len(b.held) == 2, timeout=LONG / 2)
        await eventually(lambda: len(a.held) == 4, timeout=LONG / 2)


@on(WITH_RECORDS)
async def test_scheduler_runs_each_due_time_once_and_records_a_failure(new_store: NewStore, name: str) -> None:
    ticks: list[float] = []

    async def tick(run: Run) -> None:
        ticks.append(run.due.timestamp())

    async def fail() -> None:
        raise ValueError("no paper ä")

    async with AsyncExitStack() as stack:
        for _ in range(2):
            scheduler = Scheduler(new_store(), name, ttl=LONG)
            scheduler.job(0.25, missed="catch_up")(tick)
            scheduler.job(3e8, retries=1, retry_pause=0)(fail)
            await stack.enter_async_context(scheduler.running())
        outsider = Scheduler(new_store(), name, ttl=LONG)

        async def status() -> JobStatus:
            return (await outsider.status()).get("fail", JobStatus())

        async def is_known() -> bool:
            return (await status()).next_run is not None

        async def last_run() -> FinishedRun | None:
            return (await status()).last_run

        await eventually(is_known, LONG)
        await outsider.request_run("fail")
        run = await eventually(last_run, LONG)
        await eventually(lambda: len(ticks) >= 4, LONG)
    assert (run.outcome, run.attempts, run.error) == ("failed", 2, "ValueError: no paper ä")
    assert ticks == [ticks[0] + 0.25 * n for n in range(len(ticks))]
