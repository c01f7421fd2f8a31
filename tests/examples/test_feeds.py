"""examples/feeds.py, as its upstream sees it."""

import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass

import httpx
import pytest
from aiohttp import web

from support.commands import PATIENCE, Command, Shell
from support.servers import Server, free_port
from support.wait import eventually

pytestmark = pytest.mark.full


@dataclass
class Feed:
    tenant: str
    instance: Command
    socket: web.WebSocketResponse


class Upstream:
    """The provider and the table of tenants. Each instance connects to its own port, which identifies its feeds."""

    def __init__(self, shell: Shell) -> None:
        self.tenants = {f"tenant-{number}" for number in range(24)}
        self.served_twice: list[str] = []
        self.table_is_down = False
        self.failed_reads = 0
        self._shell = shell
        self._feeds: list[Feed] = []
        self._instances: dict[str, Command] = {}
        app = web.Application()
        app.router.add_get("/tenants", self._list_tenants)
        app.router.add_get("/feeds/{tenant}", self._serve_feed)
        self.runner = web.AppRunner(app, shutdown_timeout=0.1)

    @property
    def feeds(self) -> list[Feed]:
        return [feed for feed in self._feeds if not feed.socket.closed]

    async def start_instance(
        self, *, count: int = 2, ttl: float = 2, silence: float = 600, edits: dict[str, str] | None = None
    ) -> Command:
        """Start an instance, and wait until it has a feed."""
        port = free_port()
        await web.TCPSite(self.runner, "127.0.0.1", port).start()
        settings = {"UPSTREAM_PORT": str(port), "COUNT": str(count), "TTL": str(ttl), "EVERY": "0.2"}
        instance = self._shell.edited_example("feeds.py", edits or {}, "0", SILENCE=str(silence), **settings)
        self._instances[f"127.0.0.1:{port}"] = instance
        await eventually(lambda: any(feed.instance is instance for feed in self.feeds), PATIENCE)
        return instance

    async def each_tenant_has_one_feed(self, *instances: Command) -> None:
        """Wait until exactly these instances serve all tenants, and check that no tenant has ever had two feeds."""

        def has_settled() -> bool:
            is_complete = sorted(feed.tenant for feed in self.feeds) == sorted(self.tenants)
            return is_complete and {feed.instance for feed in self.feeds} == set(instances)

        await eventually(lambda: self.served_twice or has_settled(), PATIENCE)
        assert not self.served_twice

    async def _list_tenants(self, _: web.Request) -> web.Response:
        if self.table_is_down:
            self.failed_reads += 1
            raise web.HTTPServiceUnavailable
        return web.json_response(sorted(self.tenants))

    async def _serve_feed(self, request: web.Request) -> web.WebSocketResponse:
        tenant = request.match_info["tenant"]
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        if any(feed.tenant == tenant for feed in self.feeds):
            self.served_twice.append(tenant)
        feed = Feed(tenant, self._instances[request.host], socket)
        self._feeds.append(feed)
        try:
            await socket.receive()  # an instance sends no messages, so this returns when the connection ends
        finally:
            self._feeds.remove(feed)
        return socket


@pytest.fixture
async def upstream(shell: Shell) -> AsyncIterator[Upstream]:
    upstream = Upstream(shell)
    await upstream.runner.setup()
    yield upstream
    shell.close()
    await upstream.runner.cleanup()


@pytest.fixture
async def instances(upstream: Upstream) -> list[Command]:
    """Two instances that share the tenants."""
    instances = [await upstream.start_instance() for _ in range(2)]
    await upstream.each_tenant_has_one_feed(*instances)
    return instances


async def test_feeds_of_a_killed_instance_move_to_the_survivor(upstream: Upstream, instances: list[Command]) -> None:
    victim, survivor = instances
    victim.process.kill()
    assert await victim.exited() == -signal.SIGKILL
    await upstream.each_tenant_has_one_feed(survivor)


async def test_each_tenant_has_one_feed_after_a_rolling_restart(upstream: Upstream, instances: list[Command]) -> None:
    replacements = []
    for old in instances:
        old.process.terminate()
        replacements.append(await upstream.start_instance())
        assert await old.exited() == 0
    await upstream.each_tenant_has_one_feed(*replacements)


async def test_feed_that_the_upstream_closes_is_opened_again(upstream: Upstream, instances: list[Command]) -> None:
    feed = upstream.feeds[0]
    await feed.socket.close()
    await feed.instance.says(f"{feed.tenant}: the feed was closed")
    await upstream.each_tenant_has_one_feed(*instances)


async def test_feed_that_falls_silent_is_opened_again(upstream: Upstream) -> None:
    upstream.tenants = {"acme"}
    instance = await upstream.start_instance(count=1, ttl=15, silence=2)
    (silent,) = upstream.feeds
    await instance.says("acme: the feed has failed")
    await eventually(lambda: upstream.feeds and silent not in upstream.feeds, PATIENCE)


async def test_backlog_arrives_completely_on_one_feed(upstream: Upstream) -> None:
    upstream.tenants = {"acme"}
    slow_handler = {"import sys": "import sys, time", "message.data)": "message.data); time.sleep(0.001)"}
    instance = await upstream.start_instance(count=1, ttl=5, edits=slow_handler)
    (feed,) = upstream.feeds
    for number in range(6000):
        await feed.socket.send_str(str(number))
    await eventually(lambda: "acme: 5999" in instance.err or "is lost" in instance.err, PATIENCE)
    assert instance.err.count("INFO:feeds:acme:") == 6000
    assert "is lost" not in instance.err
    assert upstream.feeds == [feed]


async def test_tenant_with_an_invalid_name_does_not_interrupt_the_other_feeds(upstream: Upstream) -> None:
    instance = await upstream.start_instance(ttl=60)
    await upstream.each_tenant_has_one_feed(instance)
    feeds = upstream.feeds
    upstream.tenants.add("{braces}")
    await instance.says("{braces}: the feed has failed")
    assert upstream.feeds == feeds


async def test_feeds_follow_a_change_of_the_tenants(upstream: Upstream, instances: list[Command]) -> None:
    upstream.tenants = {f"tenant-{number}" for number in range(12, 36)}
    await upstream.each_tenant_has_one_feed(*instances)


async def test_feeds_stay_open_while_the_tenants_cannot_be_read(upstream: Upstream) -> None:
    instance = await upstream.start_instance(count=1, ttl=15)
    await upstream.each_tenant_has_one_feed(instance)
    feeds = upstream.feeds
    upstream.table_is_down = True
    await eventually(lambda: upstream.failed_reads >= 3, PATIENCE)
    assert upstream.feeds == feeds


async def test_no_tenant_has_two_feeds_while_a_deploy_changes_the_count(upstream: Upstream, server: Server) -> None:
    def an_instance_waits_for_a_tenant() -> bool:
        return bool(server.call("KEYS", "aioelect:{example-feed:*}:queue"))

    old = await upstream.start_instance(count=2)
    await upstream.each_tenant_has_one_feed(old)
    new = await upstream.start_instance(count=3)
    await eventually(lambda: upstream.served_twice or an_instance_waits_for_a_tenant(), PATIENCE)
    old.process.terminate()
    await upstream.each_tenant_has_one_feed(new)


async def test_status_page_names_the_instance_of_each_tenant_of_the_stand_in(shell: Shell) -> None:
    upstream_port = str(free_port())
    status_port = str(free_port())
    await shell.example("feeds.py", "upstream", UPSTREAM_PORT=upstream_port, PYTHONUNBUFFERED="1").says("Running on")
    async with httpx.AsyncClient(timeout=PATIENCE, trust_env=False) as client:
        await client.put(f"http://127.0.0.1:{upstream_port}/tenants/hooli")
        await client.delete(f"http://127.0.0.1:{upstream_port}/tenants/acme")
        instance = shell.example("feeds.py", status_port, UPSTREAM_PORT=upstream_port, PYTHONUNBUFFERED="1")
        tenants = ["globex", "hooli", "initech", "umbrella"]
        await instance.says("Running on")
        for tenant in tenants:
            await instance.says(f"{tenant}: tick")
        response = await client.get(f"http://127.0.0.1:{status_port}/status")
    pids = {tenant: int(identity.rpartition(":")[2]) for tenant, identity in response.json().items()}
    assert pids == dict.fromkeys(tenants, instance.process.pid)
