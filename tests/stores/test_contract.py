"""Every built-in store passes `StoreContract`, and does what the contract leaves optional. Faulty stores fail it."""

import asyncio
import copy
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest import SkipTest

import pytest

from aioelect import FencedLock, Partitions, Run, Scheduler, Semaphore, stores
from aioelect.scheduler import FinishedRun, JobStatus
from aioelect.stores import MemoryStore, abc
from aioelect.stores.abc import Claim, Granted, Held, QueueingStore, Store
from aioelect.testing import StoreContract
from support import claims
from support.enums import member
from support.programs import MYSQL_VERSIONS, REDIS_VERSIONS
from support.wait import eventually

TIMEOUT = 10
LONG = 30  # a ttl that no test waits for

WITH_RECORDS = [
    "memory",
    "sqlite",
    "redis",
    *REDIS_VERSIONS,
    "kvrocks",
    "sentinel",
    "cluster",
    "postgres",
    *MYSQL_VERSIONS,
    "etcd",
    "kubernetes",
    "zookeeper",
    "consul",
]
EXPIRING = [*WITH_RECORDS, "quorum"]
ALL = [*EXPIRING, "advisory"]
ON_REDIS = ["redis", *REDIS_VERSIONS, "kvrocks", "sentinel", "cluster"]
WITH_QUEUE = ["memory", "sqlite", *ON_REDIS, "postgres", "etcd"]
WITH_READERS = ["memory", "sqlite", *ON_REDIS, "postgres"]
WITH_DIAGNOSIS = ["sqlite", *ON_REDIS, "quorum", "postgres", "advisory", "etcd", "kubernetes"]

NewStore = Callable[[], Store]


def on(kinds: list[str]) -> pytest.MarkDecorator:
    quick = ("memory", "sqlite", "redis")
    return pytest.mark.parametrize(
        "kind", [k if k in quick else pytest.param(k, marks=pytest.mark.full) for k in kinds]
    )


@pytest.fixture
def factory(kind: str, request: pytest.FixtureRequest) -> NewStore:  # noqa: C901, PLR0912 - a case per store
    """Creates stores on the same servers. Each store stands for a separate process."""
    fixture = request.getfixturevalue
    match kind:
        case "memory":
            shared = MemoryStore()
            return lambda: copy.copy(shared)  # another object with the same locks
        case "sqlite":
            path = fixture("tmp_path") / "locks.db"
            return lambda: stores.SqliteStore(path)
        case "postgres" | "advisory":
            url = fixture("postgres")
            return lambda: stores.PostgresStore(url) if kind == "postgres" else stores.AdvisoryStore(url)
        case _ if kind in MYSQL_VERSIONS:
            url = fixture("mysql_servers")(kind).database()
            return lambda: stores.MysqlStore(url)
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


new_claim = partial(claims.new_claim, ttl=LONG, identity="pod ä:1")


async def take(store: Store, claim: Claim) -> int:
    answer = await store.acquire(claim, queue=False, timeout=TIMEOUT)
    assert isinstance(answer, Granted)
    return answer.token or 0


async def remaining(store: Store, name: str) -> float:
    holder = await store.holder(name, timeout=TIMEOUT)
    assert holder and holder.remaining
    return holder.remaining


@on(ALL)
class TestContract(StoreContract):
    @pytest.fixture(autouse=True)
    def _connect(self, kind: str, factory: NewStore) -> None:
        self.factory, self.expires = factory, kind in EXPIRING

    def make_store(self) -> Store:
        return self.factory()

    @pytest.mark.full
    def test_repeated_acquire_resets_the_ttl(self) -> None:
        super().test_repeated_acquire_resets_the_ttl()

    @pytest.mark.full
    def test_try_acquire_in_a_new_process_gets_an_expired_lock(self) -> None:
        super().test_try_acquire_in_a_new_process_gets_an_expired_lock()

    @pytest.mark.full
    def test_each_reader_expires_after_its_own_ttl(self) -> None:
        super().test_each_reader_expires_after_its_own_ttl()


class ReleasesAnyLock(MemoryStore):
    holders: dict[str, Claim]

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        if isinstance(answer := await super().acquire(claim, queue=queue, timeout=timeout), Granted):
            self.holders = {claim.name: claim}
        return answer

    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0.0, timeout: float) -> bool:
        return await super().release(
            self.holders[claim.name], keep_place=keep_place, hold_for=hold_for, timeout=timeout
        )


class RepeatsTokens(MemoryStore):
    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        answer = await super().acquire(claim, queue=queue, timeout=timeout)
        return Granted(1) if isinstance(answer, Granted) else answer


class IsNotIdempotent(MemoryStore):
    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        if await self.holder(claim.name, timeout=timeout):
            return Held(claim.ttl)
        return await super().acquire(claim, queue=queue, timeout=timeout)


class DoesNotResetTheTtl(MemoryStore):
    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        holder = await self.holder(claim.name, timeout=timeout)
        ttl = holder.remaining if holder and holder.remaining else claim.ttl
        return await super().acquire(claim._replace(ttl=ttl), queue=queue, timeout=timeout)


class ExpiresOnlyObservedLocks(MemoryStore):
    """Like a store on a server without a clock, but it never returns `Held(abandoned=True)`."""

    first_seen_at: float | None = None

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        now = asyncio.get_running_loop().time()
        self.first_seen_at = self.first_seen_at or now
        if (holder := await self.holder(claim.name, timeout=timeout)) and holder.token and now > self.first_seen_at + 2:
            await self.force_release(claim.name, holder.token, timeout=timeout)
        answer = await super().acquire(claim._replace(ttl=LONG), queue=queue, timeout=timeout)
        return answer if isinstance(answer, Granted) else Held(2)


class IgnoresExpected(MemoryStore):
    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        current = await self.read_record(name, timeout=timeout)
        return await super().write_record(name, value, expected=current, timeout=timeout)


class IgnoresCase(MemoryStore):
    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        return await super().acquire(claim._replace(name=claim.name.lower()), queue=queue, timeout=timeout)


class LetsEveryReaderJoin(MemoryStore):
    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        holder = await self.holder(claim.name, timeout=timeout)
        joining = holder.token if holder else None
        return await super().acquire(claim._replace(joining=joining), queue=queue, timeout=timeout)


class ReleasesAllReaders(MemoryStore):
    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0.0, timeout: float) -> bool:
        held = await super().release(claim, keep_place=keep_place, hold_for=hold_for, timeout=timeout)
        if held and (holder := await self.holder(claim.name, timeout=timeout)) and holder.token:
            await self.force_release(claim.name, holder.token, timeout=timeout)
        return held


@pytest.mark.parametrize(
    ("faulty", "test"),
    [
        (ReleasesAnyLock, StoreContract.test_only_the_holder_can_renew_or_release_a_lock),
        (RepeatsTokens, StoreContract.test_waiters_are_woken_never_overlap_and_get_rising_tokens),
        (IsNotIdempotent, StoreContract.test_acquire_is_safe_to_repeat),
        pytest.param(DoesNotResetTheTtl, StoreContract.test_repeated_acquire_resets_the_ttl, marks=pytest.mark.full),
        pytest.param(
            ExpiresOnlyObservedLocks,
            StoreContract.test_try_acquire_in_a_new_process_gets_an_expired_lock,
            marks=pytest.mark.full,
        ),
        (IgnoresExpected, StoreContract.test_record_is_written_only_if_it_has_the_expected_value),
        (IgnoresCase, StoreContract.test_similar_and_long_names_are_independent),
        (LetsEveryReaderJoin, StoreContract.test_only_a_joining_reader_passes_a_waiting_writer),
        (ReleasesAllReaders, StoreContract.test_readers_share_a_token_and_exclude_writers),
    ],
)
def test_contract_fails_for_a_typical_mistake(faulty: NewStore, test: Callable[[StoreContract], None]) -> None:
    shared = faulty()

    class Contract(StoreContract):
        def make_store(self) -> Store:
            return copy.copy(shared)

    with pytest.raises(AssertionError):
        test(Contract())


def test_skipped_test_names_the_missing_method() -> None:
    class Contract(StoreContract):
        def make_store(self) -> Store:
            return MemoryStore()

    with pytest.raises(SkipTest, match=r"DiagnosingStore: it lacks diagnose$"):
        Contract().test_diagnosis_finds_no_error_and_leaves_locks_alone()


UNDER_UNITTEST = """
import sys, unittest
sys.modules["pytest"] = None
from aioelect.testing import MemoryStore, StoreContract

class Test(StoreContract, unittest.TestCase):
    make_store = staticmethod(MemoryStore)

unittest.main(defaultTest="Test.test_acquire_is_safe_to_repeat")
"""


@pytest.mark.full
def test_contract_runs_without_pytest() -> None:
    done = subprocess.run([sys.executable, "-c", UNDER_UNITTEST], capture_output=True, text=True, check=False)
    assert "Ran 1 test" in done.stderr and done.returncode == 0


@on(ALL)
def test_store_implements_its_optional_protocols(kind: str, factory: NewStore) -> None:
    """The contract skips the tests of a protocol that a store lacks, so it wouldn't notice a missing method."""
    store = factory()
    assert isinstance(store, abc.ListingStore) or kind not in WITH_RECORDS
    assert isinstance(store, abc.RecordStore) == (kind in WITH_RECORDS)
    assert isinstance(store, abc.ForceReleaseStore) == (kind in EXPIRING)
    assert isinstance(store, abc.QueueingStore) == (kind in WITH_QUEUE)
    assert isinstance(store, abc.SharingStore) == (kind in WITH_READERS)
    assert isinstance(store, abc.DiagnosingStore) == (kind in WITH_DIAGNOSIS)


@on(EXPIRING)
async def test_holder_is_reported_with_its_identity_token_and_metadata(new_store: NewStore, name: str) -> None:
    token = await take(new_store(), new_claim(name)._replace(encoded_metadata='{"url":"a b"}'))
    other = new_store()
    holder = await other.holder(name, timeout=TIMEOUT)
    assert holder and (holder.identity, holder.token, holder.encoded_metadata) == ("pod ä:1", token, '{"url":"a b"}')
    assert holder.remaining and 0 < holder.remaining <= LONG + 1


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


@on(WITH_READERS)
async def test_refusal_describes_the_holder_of_that_lock(new_store: NewStore, name: str) -> None:
    store = new_store()
    await take(store, new_claim(f"{name}:neighbour")._replace(identity="neighbour"))
    await take(store, new_claim(name, ttl=600)._replace(identity="holder"))
    for shared in False, True:
        answer = await store.acquire(new_claim(name)._replace(shared=shared), queue=False, timeout=TIMEOUT)
        assert isinstance(answer, Held) and answer.identity == "holder" and 300 < answer.remaining <= 601


@on(WITH_READERS)
async def test_release_with_hold_for_shortens_only_its_own_lock(new_store: NewStore, name: str) -> None:
    store, claim, neighbour = new_store(), new_claim(name, ttl=900), new_claim(f"{name}:neighbour", ttl=900)
    await take(store, neighbour)
    await take(store, claim)
    assert await store.release(claim, hold_for=300, timeout=TIMEOUT)
    assert 100 < await remaining(store, name) < 400
    assert await remaining(store, neighbour.name) > 400


@on(WITH_READERS)
async def test_readers_hold_the_lock_until_the_last_of_them_expires(new_store: NewStore, name: str) -> None:
    store = new_store()
    first, second = (new_claim(name, ttl=ttl)._replace(shared=True) for ttl in (300, 600))
    await take(store, first)
    await take(store, second)
    assert 400 < await remaining(store, name) < 700
    assert await store.renew(first._replace(ttl=900), timeout=TIMEOUT)
    assert await remaining(store, name) > 700
    assert await store.release(second, timeout=TIMEOUT)
    assert await remaining(store, name) > 700


@on(WITH_QUEUE)
async def test_waiters_for_a_semaphore_are_listed_in_order_until_they_leave(new_store: NewStore, name: str) -> None:
    operator = new_store()
    assert isinstance(operator, QueueingStore)

    def new_lock(identity: str) -> Semaphore:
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


@on(ALL)
async def test_enum_member_names_the_same_lock_as_its_value(new_store: NewStore, name: str) -> None:
    async with FencedLock(new_store(), member(name), ttl=LONG):
        assert await FencedLock(new_store(), name, ttl=LONG).try_acquire() is None
