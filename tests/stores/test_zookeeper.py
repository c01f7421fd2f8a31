"""Behaviour that is specific to ZooKeeper. The contract tests and the tests in `cas` cover the rest."""

import asyncio
import logging
import ssl
import threading
import time
from contextlib import aclosing
from typing import Any

import pytest

from aioelect import ConfigurationError, FencedLock, StoreRejected, StoreUnavailable
from aioelect.stores import ZooKeeperStore, from_url
from support.proxy import Proxy
from support.servers import free_port
from support.tls import Certificates
from support.wait import eventually, eventually_sync
from support.zookeeper import ZooKeeper


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({"hosts": []}, "host:2181"),
        ({"hosts": "me:secret@host"}, "separately"),
        ({"hosts": "host:2181/chroot"}, "prefix="),
        ({"hosts": "host:99999"}, "host:2181"),
        ({"hosts": "host", "password": "secret"}, "both"),
        ({"hosts": "host", "user": "me:secret", "password": ""}, "colon"),
        ({"hosts": "host", "ssl": True}, "SSLContext"),
        ({"hosts": "host", "prefix": "/a"}, "relative path"),
    ],
)
def test_invalid_argument_is_explained_without_the_password(arguments: dict[str, Any], advice: str) -> None:
    with pytest.raises(ConfigurationError, match=advice) as caught:
        ZooKeeperStore(**arguments)
    assert "secret" not in str(caught.value)


def test_url_lists_the_servers_with_their_default_port() -> None:
    assert repr(from_url("zookeeper://me:secret@a,[::1]:7")) == "<ZooKeeperStore a:2181,[::1]:7 prefix='aioelect'>"


async def test_refused_connection_is_reported_at_once() -> None:
    async with aclosing(ZooKeeperStore(f"127.0.0.1:{free_port()}")) as store:
        with pytest.raises(StoreUnavailable, match="refused"):
            await store.holder("a", timeout=50)


def test_threads_end_with_each_event_loop(zookeeper: ZooKeeper, name: str) -> None:
    lock, before = FencedLock(ZooKeeperStore(zookeeper.hosts, prefix=name), "a"), set(threading.enumerate())

    async def token() -> int:
        async with lock as term:
            return term.token

    assert asyncio.run(token()) < asyncio.run(token())
    eventually_sync(lambda: set(threading.enumerate()) <= before)


@pytest.mark.parametrize("connected", [False, True])
async def test_closing_does_not_wait_for_an_unresponsive_server(zookeeper: ZooKeeper, connected: bool) -> None:
    before = set(threading.enumerate())
    async with Proxy(zookeeper, raw=True) as proxy, asyncio.timeout(9):
        async with aclosing(ZooKeeperStore(f"127.0.0.1:{proxy.port}")) as store:
            if connected:
                await store.holder("a", timeout=5)
            proxy.black_hole()
            with pytest.raises(StoreUnavailable):
                await store.holder("a", timeout=0.3)
        await eventually(lambda: set(threading.enumerate()) <= before)


async def test_slow_handshake_outlasts_the_timeouts_of_requests(zookeeper: ZooKeeper) -> None:
    async with Proxy(zookeeper, raw=True) as proxy, aclosing(ZooKeeperStore(f"127.0.0.1:{proxy.port}")) as store:
        handshake = proxy.reply(times=None).hold()
        for _ in range(4):
            with pytest.raises(StoreUnavailable):
                await store.holder("a", timeout=0.1)
        handshake.release()
        assert await store.holder("a", timeout=10) is None
        await eventually(lambda: len(proxy.connections) <= 3, 20)  # the replaced spares are closed in the background
        assert proxy.connections[0] == 0


async def test_lock_survives_the_deletion_of_its_marker(zookeeper: ZooKeeper, name: str) -> None:
    async with aclosing(ZooKeeperStore(zookeeper.hosts, prefix=name)) as store, FencedLock(store, "a") as term:
        with zookeeper.client() as client:
            (marker,) = client.get_children(f"/{name}/locks/a")
            client.delete(f"/{name}/locks/a/{marker}")
        await term.renew()


@pytest.mark.parametrize("login", ["", "me:wrong@"])
async def test_missing_permission_is_not_mistaken_for_a_free_lock(zookeeper: ZooKeeper, name: str, login: str) -> None:
    owner = from_url(f"zookeeper://me:a%3Ab@{zookeeper.hosts[0]}", prefix=name)
    other = from_url(f"zookeeper://{login}{zookeeper.hosts[0]}", prefix=name)
    assert isinstance(owner, ZooKeeperStore) and isinstance(other, ZooKeeperStore)
    async with aclosing(owner), aclosing(other), FencedLock(owner, "a"):
        await owner.write_record("a", "1", expected=None, timeout=10)
        for request in (
            other.holder("a", timeout=10),
            other.names(timeout=10),
            other.read_record("a", timeout=10),
            other.write_record("new", "1", expected=None, timeout=10),
            FencedLock(other, "a").acquire(),
            FencedLock(other, "new").acquire(),
        ):
            with pytest.raises(StoreRejected, match=f"denies access to /{name}/"):
                await request


async def test_prefix_that_cannot_be_created_is_an_error(zookeeper: ZooKeeper, name: str) -> None:
    owner = ZooKeeperStore(zookeeper.hosts, user="me", password="secret", prefix=name)
    other = ZooKeeperStore(zookeeper.hosts, prefix=f"{name}/nested")
    async with aclosing(owner), aclosing(other), FencedLock(owner, "a"):
        with pytest.raises(StoreRejected, match="denies access"):
            await FencedLock(other, "a").acquire()


async def test_password_is_never_logged(zookeeper: ZooKeeper, name: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.NOTSET)
    store = ZooKeeperStore(zookeeper.hosts, user="me", password="hunter2", prefix=name)
    async with aclosing(store), FencedLock(store, "a"):
        pass
    assert "hunter2" not in caplog.text


async def test_url_with_tls_trusts_the_certificate_authorities_of_the_system(
    zookeeper: ZooKeeper, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", str(zookeeper.ca_file))
    store = from_url(f"zookeepers://127.0.0.1:{zookeeper.members[0].tls_port}", prefix=name)
    async with aclosing(store), FencedLock(store, "a") as term:
        await term.renew()


@pytest.mark.parametrize("wrong", ["authority", "host name"])
async def test_unverified_certificate_is_rejected(zookeeper: ZooKeeper, wrong: str) -> None:
    host, tls = ("127.0.0.1", ssl.create_default_context()) if wrong == "authority" else ("localhost", zookeeper.tls)
    async with aclosing(ZooKeeperStore(f"{host}:{zookeeper.members[0].tls_port}", ssl=tls)) as store:
        with pytest.raises(StoreRejected, match="certificate"):
            await FencedLock(store, "a").acquire()


async def test_replies_that_share_a_tls_record_all_arrive(zookeeper: ZooKeeper, certificates: Certificates) -> None:
    tls = ssl.create_default_context(cafile=certificates.ca_file)
    async with (
        Proxy(zookeeper, raw=True, tls=certificates.server) as proxy,
        aclosing(ZooKeeperStore(f"127.0.0.1:{proxy.port}", ssl=tls)) as store,
    ):
        await store.holder("a", timeout=10)
        requests = proxy.request().hold()
        reading = asyncio.gather(*(store.holder("a", timeout=8) for _ in range(5)))
        await requests.reached()
        zookeeper.members[0].pause()
        try:
            requests.release()
            await asyncio.sleep(0.3)
        finally:
            zookeeper.members[0].resume()
        time.sleep(0.5)  # the proxy runs in this event loop, so it then receives all replies at once
        await reading
