"""Connections share a TLS context for a short time.

Since version 8.2, redis-py also shares contexts. `make lowest-short` runs these tests on a version that doesn't.
"""

import asyncio
import ssl
import time
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from redis.asyncio import Redis, RedisCluster, Sentinel
from redis.asyncio.cluster import ClusterNode

from aioelect import StoreRejected, StoreUnavailable
from aioelect.stores import RedisStore
from support.proxy import Proxy
from support.redis_locks import TIMEOUT, cycle, take
from support.servers import Server, free_port
from support.tls import Certificates, make_certificates
from support.wait import eventually


def unreachable_client(topology: str) -> Redis | RedisCluster:
    if topology == "cluster":
        return RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", free_port()) for _ in range(6)], ssl=True)
    return Redis(host="127.0.0.1", port=free_port(), ssl=True)


@pytest.mark.parametrize("topology", ["standalone", "cluster"])
async def test_outage_builds_at_most_one_tls_context_per_second(topology: str) -> None:
    store = RedisStore(unreachable_client(topology))
    began = time.monotonic()
    with mock.patch.object(ssl, "create_default_context", wraps=ssl.create_default_context) as build:
        for _ in range(20):
            with pytest.raises(StoreUnavailable, match="no connection"):
                await take(store, "a")
    assert build.call_count <= 1 + time.monotonic() - began


async def test_sentinel_that_is_down_needs_only_one_tls_context(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aioelect.stores._redis.client.connector._TLS_LIFETIME", 0)  # stands for a long outage
    options = {"ssl": True, "ssl_ca_certs": str(certificates.ca_file)}
    store = RedisStore(Sentinel([("127.0.0.1", free_port())], sentinel_kwargs=options).master_for("main"))
    with mock.patch.object(ssl, "create_default_context", wraps=ssl.create_default_context) as build:
        for _ in range(3):
            with pytest.raises(StoreUnavailable, match="no sentinel"):
                await take(store, "a")
            await asyncio.sleep(0.2)  # the sentinels are asked at most every 0.1 s
    assert build.call_count <= 1


async def test_renewed_certificate_authority_is_read(server: Server, tmp_path: Path) -> None:
    async def works() -> bool:
        with suppress(StoreRejected):
            return bool(await cycle(store, "a"))
        return False

    old = make_certificates(tmp_path)
    async with Proxy(server, tls=old.server) as proxy:
        store = RedisStore(proxy.client(ssl=True, ssl_ca_certs=str(old.ca_file)))
        assert await works()
        await store.aclose()
        proxy.tls = make_certificates(tmp_path).server  # this overwrites the authority's file
        await eventually(works, TIMEOUT)


async def test_clients_do_not_share_their_tls_settings(server: Server, certificates: Certificates) -> None:
    async with Proxy(server, tls=certificates.server) as proxy:
        await cycle(RedisStore(proxy.client(ssl=True, ssl_ca_certs=str(certificates.ca_file))), "a")
        with pytest.raises(StoreRejected, match="certificate"):
            await cycle(RedisStore(proxy.client(ssl=True)), "a")
