"""A member of a `(str, Enum)` gives the same keys as the string that it equals. test_contract.py covers lock names."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from redis.asyncio import Redis

from aioelect import Elector, FencedLock, Partitions, Scheduler, Semaphore, StaleToken, redispy, stores
from aioelect.fencing import RedisGuard, fence_trigger_sql
from aioelect.testing import MemoryStore, virtual_time
from support.enums import member
from support.kubernetes import Kubernetes
from support.virtual import forever

POSTGRES = "postgresql://localhost/app"
SHOWS_A_NAME: dict[str, Callable[[str], object]] = {
    "redis": lambda prefix: repr(stores.RedisStore(Redis(), prefix=prefix)),
    "postgres": lambda prefix: stores.PostgresStore(POSTGRES, prefix=prefix).ddl,
    "advisory": lambda prefix: repr(stores.AdvisoryStore(POSTGRES, prefix=prefix)),
    "mysql": lambda prefix: stores.MysqlStore("mysql://app@localhost/app", prefix=prefix).ddl,
    "etcd": lambda prefix: repr(stores.EtcdStore(["http://localhost:2379"], prefix=prefix)),
    "consul": lambda prefix: repr(stores.ConsulStore(["http://localhost:8500"], prefix=prefix)),
    "zookeeper": lambda prefix: repr(stores.ZooKeeperStore(["localhost:2181"], prefix=prefix)),
    "trigger": lambda name: fence_trigger_sql(name, name),
}


@pytest.mark.parametrize("kind", SHOWS_A_NAME)
def test_prefix_is_converted_to_its_value(kind: str) -> None:
    assert SHOWS_A_NAME[kind](member("shop")) == SHOWS_A_NAME[kind]("shop")


async def test_sqlite_path_is_converted_to_its_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with FencedLock(stores.SqliteStore(member("locks.db")), "a", ttl=600):
        assert await FencedLock(stores.SqliteStore("locks.db"), "a").try_acquire() is None


async def test_kubernetes_namespace_is_converted_to_its_value(kubernetes: Kubernetes) -> None:
    store = stores.KubernetesStore(kubernetes.client, namespace=member(kubernetes.namespace))
    async with FencedLock(store, "a", ttl=600):
        assert await FencedLock(stores.KubernetesStore(kubernetes.client), "a").holder()


async def test_semaphores_share_their_permits(redis: Redis) -> None:
    async with Semaphore(redis, member("a"), permits=1, ttl=600, prefix=member("shop")):
        assert await Semaphore(redis, "a", permits=1, prefix="shop").try_acquire() is None


async def test_redispy_locks_exclude_each_other(redis: Redis) -> None:
    async with redispy.Lock(redis, member("a"), timeout=600):
        assert not await redispy.Lock(redis, "a", timeout=600).acquire(blocking=False)


async def test_guards_share_their_highest_token(redis: Redis) -> None:
    await RedisGuard(redis, prefix=member("seen")).set(2, member("stock"), 95)
    with pytest.raises(StaleToken):
        await RedisGuard(redis, prefix="seen").set(1, "stock", 120)


@virtual_time
async def test_request_to_step_down_reaches_the_leader() -> None:
    store = MemoryStore()
    async with Elector(store, member("a")) as elector:
        term = await elector.wait_elected()
        await Elector(store, "a").request_step_down()
        await asyncio.sleep(1)
        assert not term.is_valid


@virtual_time
async def test_partitions_form_one_group() -> None:
    store = MemoryStore()
    first = Partitions(store, member("a"), count=2)
    second = Partitions(store, "a", count=2)
    async with first.running(forever), second.running(forever):
        await asyncio.sleep(60)
        assert len(first.held) == len(second.held) == 1


@virtual_time
async def test_job_is_found_under_both_names() -> None:
    async def report() -> None:
        pass

    store = MemoryStore()
    scheduler = Scheduler(store, member("shop"))
    scheduler.job(10, name=member("report"))(report)
    async with scheduler.running():
        await asyncio.sleep(60)
        status = await Scheduler(store, "shop").status([member("report")])
    assert status["report"].last_success
