"""What happens when the servers restart or lose data."""

from collections.abc import Callable

import pytest
from redis.asyncio import Redis

from aioelect import Lease, LeaseLost, StoreUnavailable
from guarantees.checks import (
    ENSEMBLES,
    EXPIRING,
    MYSQL,
    QUORUMS,
    REDIS,
    assert_fenced,
    assert_kept,
    assert_overlap,
    assert_overlap_until_renewal,
    on,
    renew,
    start_work,
)
from guarantees.deployments import LONG, PATIENCE, Deployment, Instance
from support.servers import Server
from support.wait import eventually


@on(*EXPIRING)
async def test_lock_survives_a_restart_with_data(deployment: Deployment, a: Instance, b: Instance, name: str) -> None:
    term = await a.acquire(name)
    deployment.restart(keep_data=True)
    await assert_kept(term, b)


@on(*REDIS, "etcd")
async def test_restart_without_data_allows_an_overlap_until_the_next_renewal(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    deployment.restart(keep_data=False)
    await assert_overlap_until_renewal(term, b)


@on(*ENSEMBLES)
async def test_tokens_decrease_after_data_loss(deployment: Deployment, a: Instance, b: Instance, name: str) -> None:
    for _ in range(30):
        await (await a.acquire(deployment.new_name())).release()
    older = await a.acquire(name)
    deployment.restart(keep_data=False)
    assert (await b.poll(name)).token < older.token and older.is_valid
    with pytest.raises(LeaseLost):
        await renew(older)


@on(*REDIS, "postgres", *MYSQL, "etcd", "kubernetes", *ENSEMBLES, "sqlite")
async def test_deletion_allows_an_overlap_until_the_next_renewal(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    deployment.delete_all()
    await assert_overlap_until_renewal(term, b)


@on(*QUORUMS)
@pytest.mark.parametrize("how", ["restarted", "flushed"])
async def test_quorum_that_lost_its_data_allows_no_second_holder(
    deployment: Deployment, a: Instance, b: Instance, name: str, how: str
) -> None:
    term = await a.acquire(name)
    if how == "restarted":
        deployment.restart(keep_data=False)
    else:
        deployment.delete_all()
    with pytest.raises(StoreUnavailable, match="will vote in"):
        await b.acquire(name, wait=0.5)
    with pytest.raises(LeaseLost):
        await renew(term)


@on("advisory")
@pytest.mark.parametrize("how", ["restarted", "terminated"])
async def test_work_is_cancelled_when_the_advisory_session_ends(
    deployment: Deployment, a: Instance, b: Instance, name: str, how: str
) -> None:
    term = await a.acquire(name)
    ended = await start_work(term)
    if how == "restarted":
        deployment.restart(keep_data=True)
    else:
        deployment.delete_all()
    await eventually(ended.is_set)  # long before the next renewal
    assert (await b.poll(name)).token > term.token


@on("advisory")
async def test_ending_the_session_of_a_disconnected_holder_allows_an_overlap(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name, ttl=10)
    ended = await start_work(term)
    a.network.cut()
    deployment.delete_all()
    await assert_overlap(term, b)
    await eventually(ended.is_set, PATIENCE)


@on(*REDIS, *QUORUMS)
async def test_eviction_allows_an_overlap_until_the_next_renewal(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    deployment.make_room(name)
    await assert_overlap_until_renewal(term, b)


async def test_redis_evicts_locks_when_its_memory_is_full(own_server: Server, connect: Callable[..., Redis]) -> None:
    older = await Lease(connect(own_server), "stock", ttl=LONG, wait=0).acquire()
    own_server.call("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    own_server.call("CONFIG", "SET", "maxmemory", int(own_server.info("memory")["used_memory"]) + 2**20)
    for number in range(1000):
        own_server.call("SET", number, "x" * 10_000, "EX", 3600)
    own_server.call("CONFIG", "SET", "maxmemory", 0)  # otherwise the next lock may be evicted too
    async with Lease(connect(own_server, client_name="rival"), "stock", wait=0) as newer:
        assert older.is_valid
        assert_fenced(older.token, newer.token)
    assert not await older.release()


@on("postgres", "advisory", *MYSQL, "etcd", "kubernetes", *ENSEMBLES)
async def test_lock_survives_when_the_server_reclaims_space(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    deployment.make_room(name)
    await assert_kept(term, b)


@on(*REDIS, *QUORUMS, "postgres", "advisory")
async def test_lock_survives_when_scripts_are_flushed_or_reinstalled(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    deployment.reset_scripts()
    await assert_kept(term, b)
    deployment.reset_scripts()
    assert await term.release()
    await b.acquire(name)
