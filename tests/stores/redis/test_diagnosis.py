"""`RedisStore.diagnose()`."""

from collections.abc import Callable

import pytest
from redis.asyncio import Redis, RedisCluster

from aioelect import StoreUnavailable
from aioelect.stores import RedisStore
from support.redis_locks import TIMEOUT
from support.servers import Server, free_port
from support.topologies import Cluster, SentinelGroup


async def severities(client: Redis | RedisCluster) -> dict[str, str]:
    return {finding.check: finding.severity for finding in await RedisStore(client).diagnose(timeout=TIMEOUT)}


async def test_default_settings_cause_only_notes_and_nothing_is_written(server: Server, redis: Redis) -> None:
    assert await severities(redis) == {"permissions": "ok", "eviction": "ok", "persistence": "note", "replicas": "note"}
    assert not server.call("DBSIZE")


async def test_eviction_policy_with_a_memory_limit_is_an_error(make_server: Callable[..., Server]) -> None:
    server = make_server(maxmemory="100mb", maxmemory_policy="volatile-lru", appendonly="yes")
    found = await severities(server.client())
    assert (found["eviction"], found["persistence"]) == ("error", "ok")


async def test_master_with_replicas_is_a_warning_and_a_replica_is_an_error(own_server: Server, replica: Server) -> None:
    assert (await severities(own_server.client()))["replicas"] == "warning"
    assert (await severities(replica.client()))["replicas"] == "error"


async def test_missing_permissions_are_reported(own_server: Server) -> None:
    own_server.call("ACL", "SETUSER", "default", "resetchannels", "-info")
    assert await severities(own_server.client()) == {"permissions": "warning", "settings": "note"}


async def test_unreachable_server_raises() -> None:
    with pytest.raises(StoreUnavailable):
        await severities(Redis(host="127.0.0.1", port=free_port()))


async def test_each_master_of_a_cluster_is_checked(shared_cluster: Cluster) -> None:
    findings = await RedisStore(shared_cluster.client()).diagnose(timeout=TIMEOUT)
    assert len({finding.message for finding in findings if finding.check == "eviction"}) == 3


async def test_master_is_found_through_sentinel(shared_sentinel: SentinelGroup) -> None:
    assert (await severities(shared_sentinel.client()))["replicas"] == "warning"
