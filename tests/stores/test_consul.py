"""Behaviour that is specific to Consul. The contract tests and the tests in `cas` cover the rest."""

import asyncio
import ssl
from collections.abc import Iterator
from contextlib import AsyncExitStack, aclosing
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from aioelect import ConfigurationError, FencedLock, StoreRejected, StoreUnavailable
from aioelect.stores import ConsulStore, from_url
from support.consul import Consul
from support.proxy import Proxy
from support.wait import eventually


@pytest.fixture(scope="module")
def protected() -> Iterator[Consul]:
    with Consul(acl=True) as consul:
        consul.new_token("none", "read")  # this waits until the ACL system is ready
        yield consul


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({"urls": []}, "http://host:8500"),
        ({"urls": "host:8500"}, "http://host:8500"),
        ({"urls": "http://host?token=secret"}, "separately"),
        ({"urls": "http://host", "token": "secret\n"}, "line breaks"),
        ({"urls": "http://host", "ssl": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}, "use https"),
        ({"urls": "https://host", "ssl": True}, "SSLContext"),
        ({"urls": "http://host", "prefix": "a/../b"}, "relative path"),
    ],
)
def test_invalid_argument_is_explained_without_the_token(arguments: dict[str, Any], advice: str) -> None:
    with pytest.raises(ConfigurationError, match=advice) as caught:
        ConsulStore(**arguments)
    assert "secret" not in str(caught.value)


def test_url_lists_the_agents_with_their_default_port() -> None:
    assert repr(from_url("consul://:secret@a,b:7")) == "<ConsulStore http://a:8500 http://b:7 prefix='aioelect'>"
    assert "https://a:8501" in repr(from_url("consuls://a"))


@pytest.mark.parametrize("url", ["consul://secret@host", "consul://host?token=secret"])
def test_misplaced_token_in_a_url_is_explained(url: str) -> None:
    with pytest.raises(ConfigurationError, match=":TOKEN@") as caught:
        from_url(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("status", "error"), [(200, StoreRejected), (404, StoreRejected), (302, StoreRejected), (503, StoreUnavailable)]
)
@pytest.mark.parametrize("text", ["<html>", '{"status": "ok"}'])
async def test_reply_from_another_kind_of_server_is_an_error(status: int, error: type[Exception], text: str) -> None:
    async def reply(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=text, headers={"Location": "/"})

    async with RawTestServer(reply) as server, aclosing(ConsulStore(f"http://127.0.0.1:{server.port}")) as store:
        with pytest.raises(error, match=f"HTTP {status}"):
            await store.holder("a", timeout=10)


@pytest.mark.full
async def test_write_access_to_the_prefix_is_enough(protected: Consul, name: str) -> None:
    token = protected.new_token(name, "write")
    store = from_url(f"consul://:{token}@127.0.0.1:{protected.port}", prefix=name)
    assert isinstance(store, ConsulStore)
    hints: list[float] = []
    async with aclosing(store):
        async with FencedLock(store, "a") as term:
            await term.renew()
            assert await store.names(timeout=10) == ["a"]
        with store.watch_record("a", hints.append):
            await eventually(lambda: hints, timeout=20)
            hints.clear()
            assert await store.write_record("a", "1", expected=None, timeout=10)
            await eventually(lambda: hints, timeout=20)


@pytest.mark.full
@pytest.mark.parametrize("token", ["missing", "unknown", "for another prefix"])
async def test_missing_permission_is_not_mistaken_for_a_free_lock(protected: Consul, token: str) -> None:
    tokens = {"missing": None, "unknown": "hunter2", "for another prefix": protected.new_token("other", "write")}
    async with aclosing(ConsulStore(protected.urls, token=tokens[token])) as store:
        for request in (
            store.holder("a", timeout=10),
            store.names(timeout=10),
            store.read_record("a", timeout=10),
            FencedLock(store, "a").acquire(),
        ):
            with pytest.raises(StoreRejected, match="token=") as caught:
                await request
            assert "hunter2" not in str(caught.value)


@pytest.mark.full
async def test_denied_write_is_not_mistaken_for_a_conflict(protected: Consul, name: str) -> None:
    async with aclosing(ConsulStore(protected.urls, token=protected.new_token(name, "read"), prefix=name)) as store:
        assert await store.holder("a", timeout=10) is None
        with pytest.raises(StoreRejected, match="denies access"):
            await FencedLock(store, "a").acquire()


async def test_oversized_record_is_rejected(consul: Consul, name: str) -> None:
    async with aclosing(ConsulStore(consul.urls, prefix=name)) as store:
        with pytest.raises(StoreRejected, match="too large"):
            await store.write_record("a", "x" * 600_000, expected=None, timeout=10)


async def test_private_authority_can_be_trusted(consul: Consul, name: str) -> None:
    store = ConsulStore(f"https://127.0.0.1:{consul.members[0].tls_port}", ssl=consul.tls, prefix=name)
    async with aclosing(store), FencedLock(store, "a") as term:
        await term.renew()


async def test_unverified_certificate_is_rejected(consul: Consul) -> None:
    async with aclosing(from_url(f"consuls://127.0.0.1:{consul.members[0].tls_port}")) as store:
        with pytest.raises(StoreRejected, match="certificate"):
            await FencedLock(store, "a").acquire()


async def test_six_busy_workers_on_one_host_keep_their_locks_while_consul_pauses(consul: Consul, name: str) -> None:
    """Consul accepts 200 connections from one address."""
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(Proxy(consul, raw=True))
        url = f"http://127.0.0.1:{proxy.port}"
        workers = [await stack.enter_async_context(aclosing(ConsulStore(url, prefix=name))) for _ in range(6)]
        # The ttl leaves a slow machine enough time to catch up on the renewals.
        locks = [FencedLock(workers[number % 6], str(number), ttl=90) for number in range(600)]
        terms = await asyncio.gather(*(lock.acquire() for lock in locks))
        stack.push_async_callback(lambda: asyncio.gather(*(term.release() for term in terms)))
        await eventually(lambda: min(term.remaining() for term in terms) < 42.5, timeout=60)  # A renewal is almost due.
        consul.members[0].pause()
        try:
            await asyncio.sleep(3.5)
        finally:
            consul.members[0].resume()
        await eventually(lambda: min(term.remaining() for term in terms) > 42, timeout=40)  # All have been renewed.
        assert proxy.accepted < 200


def test_store_works_in_successive_event_loops(consul: Consul, name: str) -> None:
    lock = FencedLock(ConsulStore(consul.urls, prefix=name), "a")

    async def token() -> int:
        async with lock as term:
            return term.token

    assert asyncio.run(token()) < asyncio.run(token())
