"""What happens in a failover, where the new server may not have received the lock."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from aioelect import LeaseLost, StoreError, Term
from guarantees.checks import (
    ENSEMBLES,
    MYSQL,
    QUORUMS,
    assert_fenced,
    assert_kept,
    assert_overlap,
    assert_overlap_until_renewal,
    on,
    renew,
    start_work,
)
from guarantees.deployments import PATIENCE, Deployment, Instance, deploy, evict
from support.ensemble import Ensemble
from support.etcd import Etcd
from support.kubernetes import Kubernetes
from support.postgres import Postgres
from support.servers import Server
from support.terms import renew_once
from support.topologies import Cluster, SentinelGroup, start_replica_of
from support.wait import eventually


@pytest.fixture
def deployment(kind: str) -> Iterator[Deployment]:
    """Start separate servers for each test, because they can't be reused after a failover."""
    with deploy(kind, members=3) as deployment:
        yield deployment


def stop_replication(master: Server) -> None:
    master.call("ACL", "SETUSER", "default", "-psync", "-sync")
    master.call("CLIENT", "KILL", "TYPE", "replica")


@on("redis", "semaphore", "replica", "sentinel", "cluster", "postgres", *MYSQL)
async def test_failover_allows_an_overlap_until_the_next_renewal(
    deployment: Deployment, a: Instance, b: Instance, name: str, kind: str
) -> None:
    if not (replica := deployment.replica):
        with deploy(kind) as standby:
            term = await a.acquire(name)
            for instance in a, b:
                instance.network.reconnect(standby.servers[0])
            await assert_overlap_until_renewal(term, b)
        return
    (master,) = deployment.masters
    stop_replication(master)
    term = await a.acquire(name)
    deployment.fail_over_after(2000)
    master.kill()
    if isinstance(deployment.group, SentinelGroup | Cluster):
        await deployment.group.promoted(PATIENCE)
    else:
        replica.call("REPLICAOF", "NO", "ONE")
        for instance in a, b:
            instance.network.reconnect(replica)
    await assert_overlap_until_renewal(term, b)


@on("sentinel")
async def test_failover_loses_only_the_reader_that_the_replica_has_missed(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    (master,), replica = deployment.masters, deployment.replica
    assert replica and isinstance(deployment.group, SentinelGroup)
    replicated = await a.read(name)
    await eventually(lambda: replica.call("KEYS", f"*{name}*"), PATIENCE)
    stop_replication(master)
    missed = await a.read(name)
    deployment.fail_over_after(2000)
    master.kill()
    await deployment.group.promoted(PATIENCE)
    await assert_kept(replicated, b)
    await replicated.release()
    await assert_overlap_until_renewal(missed, b)


@on("min_replicas")
async def test_lock_that_the_replica_confirmed_survives_a_failover(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    replica = deployment.replica
    assert replica
    term = await a.acquire(name)
    deployment.masters[0].kill()
    replica.call("REPLICAOF", "NO", "ONE")
    with closing(start_replica_of(replica)):
        for instance in a, b:
            instance.network.reconnect(replica)
        await assert_kept(term, b)


@on("replica", "min_replicas")
async def test_overlap_continues_while_the_old_master_accepts_writes(
    deployment: Deployment, a: Instance, b: Instance, name: str, kind: str
) -> None:
    term = await a.acquire(name)
    with deploy(kind) as promoted:
        b.network.reconnect(promoted.servers[0])
        await assert_overlap(term, b)
    await renew(term)
    deployment.masters[0].call("CONFIG", "SET", "min-replicas-to-write", 2)
    with pytest.raises(StoreError):
        await renew_once(term)


@on("postgres", *MYSQL)
async def test_overlap_continues_while_the_old_primary_accepts_writes(
    a: Instance, b: Instance, name: str, kind: str
) -> None:
    older = await a.acquire(name)
    with deploy(kind) as promoted:
        b.network.reconnect(promoted.servers[0])
        newer = await b.poll(name)
        for term in older, newer, older:
            await renew(term)
        assert older.is_valid and newer.is_valid
        assert_fenced(older.token, newer.token)


@on("advisory")
async def test_failover_overlaps_with_a_disconnected_advisory_holder(a: Instance, b: Instance, name: str) -> None:
    with Postgres() as standby:
        term = await a.acquire(name, ttl=10)
        ended = await start_work(term)
        a.network.cut()
        b.network.reconnect(standby)
        await assert_overlap(term, b)
        await eventually(ended.is_set, PATIENCE)


@on("etcd", *ENSEMBLES)
async def test_lock_survives_the_election_of_a_new_cluster_leader(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    assert isinstance(deployment.group, Etcd | Ensemble)
    term = await a.acquire(name)
    deployment.group.leader.kill()
    await assert_kept(term, b)


@on("kubernetes")
async def test_tokens_decrease_after_a_backup_is_restored(
    deployment: Deployment, a: Instance, b: Instance, name: str, tmp_path: Path
) -> None:
    assert isinstance(deployment.group, Kubernetes)
    api = deployment.group.server
    (member,) = api.etcd.members
    api.etcd.control("snapshot", "save", str(tmp_path / "backup"))
    for _ in range(300):
        member.ask("kv/put", {"key": "eA=="})
    older = await a.acquire(name, ttl=900)
    api.kill()
    member.kill()
    api.etcd.restore(tmp_path / "backup")
    api.etcd.start()
    api.start()
    assert (await b.acquire(name)).token < older.token and older.is_valid
    with pytest.raises(LeaseLost):
        await renew(older)


async def acquire_narrowly(a: Instance, name: str) -> Term:
    """Acquire the lock on the smallest possible majority, which includes the last server."""
    for proxy in a.network.proxies[: len(a.network.proxies) // 2]:
        proxy.black_hole()
    return await a.acquire(name)


@on(*QUORUMS)
async def test_one_eviction_breaks_a_lock_on_the_smallest_majority(
    deployment: Deployment, a: Instance, b: Instance, name: str
) -> None:
    term = await acquire_narrowly(a, name)
    await assert_kept(term, b)
    evict(deployment.masters[-1], name)
    await assert_overlap(term, b)


@on(*QUORUMS)
async def test_server_that_restarts_with_old_data_allows_no_second_holder(
    deployment: Deployment, a: Instance, b: Instance, name: str, tmp_path: Path
) -> None:
    server = deployment.masters[-1]
    shutil.copytree(server.folder, tmp_path / "backup", ignore=shutil.ignore_patterns("socket"))
    term = await acquire_narrowly(a, name)
    server.kill()
    shutil.copytree(tmp_path / "backup", server.folder, dirs_exist_ok=True)
    server.start()
    assert server.call("EXISTS", "aioelect:quorum") and not server.call("KEYS", f"*{name}*")
    server.call("ACL", "SETUSER", "default", "-info")  # without INFO, the restart can't be detected
    assert await b.try_acquire(name) is None
    server.call("ACL", "SETUSER", "default", "+info")
    assert await b.try_acquire(name) is None
    assert term.is_valid
