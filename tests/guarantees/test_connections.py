"""What happens when connections hang, are slow, are closed or can't be trusted. These tests use the default ttl."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from datetime import UTC, datetime

import lightkube
import pytest
import trustme
from redis.asyncio import Redis

from aioelect import FencedLock, StoreRejected, StoreUnavailable, stores
from aioelect.scheduler import Run, Scheduler
from aioelect.stores import abc
from guarantees.checks import ENSEMBLES, on
from guarantees.deployments import PATIENCE, Deployment, Instance
from support.kubernetes import Kubernetes
from support.postgres import Postgres
from support.proxy import Proxy
from support.tls import Certificates
from support.wait import eventually

TTL = 15

# These tests take real time, so they leave out the kinds whose connections work like those of another.
WITH_RECORDS = "redis", "sentinel", "cluster", "postgres", "mysql", "etcd", "kubernetes", *ENSEMBLES
EXPIRING = *WITH_RECORDS, "quorum-3"


@on(*EXPIRING)
async def test_lock_is_kept_when_a_hung_server_is_replaced(a: Instance, name: str) -> None:
    terms = []
    for number in range(4):  # their renewals become due at different times during the outage
        terms.append(await a.acquire(f"{name}-{number}", ttl=TTL))
        await asyncio.sleep(0.8)
    await asyncio.sleep(terms[0].remaining() - 7.2)  # a renewal is due 7 s before the deadline
    a.network.cut()
    await asyncio.sleep(3.5)
    assert terms[0].remaining() < 4, "no renewal has got through"
    a.network.bypass()
    await eventually(lambda: all(term.remaining() > 7 or not term.is_valid for term in terms), PATIENCE)
    assert all(term.is_valid for term in terms)


@on(*EXPIRING, "advisory")
async def test_many_locks_are_kept_while_each_reply_takes_a_second(a: Instance, name: str, kind: str) -> None:
    # These are the documented limits. Only Kubernetes uses TLS here.
    count = {"etcd": 100, "zookeeper": 100, "consul": 30, "kubernetes": 16, "advisory": 30}.get(kind, 200)
    terms = await asyncio.gather(*(a.acquire(f"{name}-{number}", ttl=TTL) for number in range(count)))
    delays = [proxy.reply(times=None).delay(1) for proxy in a.network.proxies]
    await asyncio.sleep(1.2 * TTL)  # each lock needs two renewals to last this long
    assert any(delay.hits for delay in delays)
    assert sum(term.is_valid for term in terms) == count


async def job(run: Run) -> None:
    pass


@pytest.fixture
def scheduler(a: Instance, name: str) -> Scheduler:
    scheduler = Scheduler(a.store, name)
    scheduler.add(job, 3600)
    return scheduler


@on(*WITH_RECORDS)
async def test_commands_work_after_the_server_has_closed_idle_connections(a: Instance, scheduler: Scheduler) -> None:
    await scheduler.request_run("job")
    for command in (
        lambda: scheduler.status(["job"]),
        lambda: scheduler.history("job"),
        lambda: scheduler.pause("job"),
        lambda: scheduler.request_run("job", due=datetime.now(UTC)),
    ):
        assert any(proxy.connections for proxy in a.network.proxies)
        a.network.reconnect()
        await asyncio.sleep(0.3)  # the process stays idle for a moment
        await command()
    assert (await scheduler.status(["job"]))["job"].paused


@on(*WITH_RECORDS)
async def test_write_is_not_repeated_after_its_connection_was_closed(a: Instance, b: Instance, name: str) -> None:
    ours, theirs = a.store, b.store
    assert isinstance(ours, abc.RecordStore) and isinstance(theirs, abc.RecordStore)
    assert await ours.write_record(name, "idle", expected=None, timeout=PATIENCE)

    async def is_requested() -> bool:
        return await theirs.read_record(name, timeout=PATIENCE) == "requested"

    for proxy in a.network.proxies:
        proxy.reply(times=None).delay(2)  # they can't be held, because some stores read before they write
    writing = asyncio.create_task(ours.write_record(name, "requested", expected="idle", timeout=PATIENCE))
    await eventually(is_requested, PATIENCE)
    a.network.cut()
    assert await theirs.write_record(name, "idle", expected="requested", timeout=PATIENCE)
    a.network.reconnect()
    with pytest.raises(StoreUnavailable):
        await writing
    assert not await is_requested()


@pytest.fixture
async def distrusting(deployment: Deployment, certificates: Certificates) -> AsyncIterator[abc.Store]:
    """A store that uses TLS, and doesn't know the authority that has signed the server's certificate."""
    async with AsyncExitStack() as stack:
        proxies = [Proxy(server, raw=True, tls=certificates.server) for server in deployment.servers]
        hosts = [f"127.0.0.1:{(await stack.enter_async_context(proxy)).port}" for proxy in proxies]
        match deployment.kind, deployment.group:
            case _, Kubernetes(kubeconfig=path):
                config = lightkube.KubeConfig.from_file(path)
                config.clusters["test"].certificate_auth = str(certificates.ca_file)
                store: abc.Store = stores.KubernetesStore(lambda: lightkube.AsyncClient(config, trust_env=False))
            case kind, Postgres() as server:
                server.enable_tls(trustme.CA().issue_cert("127.0.0.1"))
                store = (stores.AdvisoryStore if kind == "advisory" else stores.PostgresStore)(f"{server.url}?ssl=true")
            case "mysql", _:  # the server has generated a certificate
                store = stores.MysqlStore(f"mysql://root@127.0.0.1:{deployment.servers[0].port}/app?ssl=true")
            case "quorum-3", _:
                store = stores.QuorumStore([Redis.from_url(f"rediss://{host}") for host in hosts])
            case "sentinel", _:
                store = stores.from_url(f"rediss+sentinel://{','.join(hosts[:3])}/main")
            case "cluster", _:
                store = stores.from_url(f"rediss+cluster://{hosts[0]}")
            case _:
                store = stores.from_url(f"{deployment.kind}s://{','.join(hosts)}")
        yield await stack.enter_async_context(aclosing(store))


OPTIONS = {
    **dict.fromkeys(["redis", "sentinel", "cluster", "quorum-3"], "ssl_ca_certs"),
    **dict.fromkeys(["postgres", "advisory"], "sslrootcert"),
    **dict.fromkeys(["etcd", *ENSEMBLES], "ssl="),
    "mysql": "ssl_ca",
    "kubernetes": "certificate-authority",
}


@on(*OPTIONS)
async def test_rejected_certificate_is_reported_at_once(distrusting: abc.Store, name: str, kind: str) -> None:
    with pytest.raises(StoreRejected, match=f"certificate.*{OPTIONS[kind]}") as caught:
        await FencedLock(distrusting, name, wait=5).acquire()
    assert caught.value.reason == "tls"
