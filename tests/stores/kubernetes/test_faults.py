"""An API server that hangs, restarts or throttles, and requests that are lost or late."""

import asyncio
import json
from collections.abc import Callable
from contextlib import ExitStack, aclosing, closing, suppress
from http.client import HTTPSConnection
from pathlib import Path

import httpx2
import pytest
from lightkube import AsyncClient, KubeConfig

from aioelect import FencedLock, LeaseLost, StoreUnavailable
from aioelect.stores import KubernetesStore
from aioelect.stores.abc import Claim, Granted
from support.kubernetes import Kubernetes
from support.proxy import Proxy
from support.terms import renew_once
from support.wait import eventually

NewStore = Callable[..., KubernetesStore]


class Network(httpx2.AsyncHTTPTransport):
    """A transport that can fail a write and deliver it later, or start a watch from an expired version."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        super().__init__(verify=kubernetes.server.tls)
        self.hold_next_write = False
        self.outdate_next_watch = False
        self.watches = 0

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        if self.hold_next_write and request.method != "GET":
            self.hold_next_write, self._held = False, request
            raise httpx2.ReadError("connection lost")
        if "watch" in request.url.params:
            self.watches += 1
            if self.outdate_next_watch:
                self.outdate_next_watch, request.url = False, request.url.copy_set_param("resourceVersion", "1")
        return await super().handle_async_request(request)

    async def deliver(self) -> bool:
        async with aclosing(await super().handle_async_request(self._held)) as response:
            return response.is_success


@pytest.fixture
def network(kubernetes: Kubernetes) -> Network:
    return Network(kubernetes)


@pytest.fixture
def store(new_store: NewStore, network: Network) -> KubernetesStore:
    return new_store(transport=network)


@pytest.fixture(params=["create", "update"])
async def unanswered(request: pytest.FixtureRequest, store: KubernetesStore, network: Network, claim: Claim) -> Claim:
    """A claim whose acquisition has failed, while its write is still in flight."""
    if request.param == "update":
        earlier = claim._replace(owner="0" * 32)
        await store.acquire(earlier, queue=False, timeout=10)
        await store.release(earlier, timeout=10)
    network.hold_next_write = True
    with pytest.raises(StoreUnavailable):
        await store.acquire(claim, queue=False, timeout=10)
    return claim


async def test_retry_after_a_lost_reply_is_granted_the_same_token(
    store: KubernetesStore, network: Network, unanswered: Claim
) -> None:
    assert await network.deliver()
    holder = await store.holder(unanswered.name, timeout=10)
    assert holder and await store.acquire(unanswered, queue=False, timeout=10) == Granted(holder.token)


@pytest.mark.parametrize("late", [False, True])
async def test_release_undoes_an_acquisition_that_got_no_reply(
    store: KubernetesStore, network: Network, unanswered: Claim, late: bool
) -> None:
    assert late or await network.deliver()
    await store.release(unanswered, timeout=10)
    assert not await network.deliver()
    assert await store.holder(unanswered.name, timeout=10) is None


async def test_undoing_an_acquisition_does_not_affect_another_holder(
    store: KubernetesStore, new_store: NewStore, unanswered: Claim
) -> None:
    async with FencedLock(new_store(), unanswered.name, ttl=100) as term:
        assert not await store.release(unanswered, timeout=10)
        await renew_once(term)


async def test_renewal_and_release_succeed_after_a_lost_reply(
    store: KubernetesStore, network: Network, claim: Claim
) -> None:
    await store.acquire(claim, queue=False, timeout=10)
    for request in store.renew, store.release:
        network.hold_next_write = True
        with pytest.raises(StoreUnavailable):
            await store.renew(claim, timeout=10)
        assert await network.deliver()
        assert await request(claim, timeout=10)
    assert await store.holder(claim.name, timeout=10) is None


async def test_delayed_release_does_not_affect_the_next_holder(
    store: KubernetesStore, new_store: NewStore, network: Network, claim: Claim
) -> None:
    await store.acquire(claim, queue=False, timeout=10)
    network.hold_next_write = True
    with pytest.raises(StoreUnavailable):
        await store.release(claim, timeout=10)
    assert await store.release(claim, timeout=10)
    async with FencedLock(new_store(), claim.name, ttl=100):
        assert not await network.deliver()


async def test_dead_connections_fail_at_most_one_attempt(new_store: NewStore, proxy: Proxy, claim: Claim) -> None:
    store = new_store(via=proxy)
    await store.acquire(claim, queue=False, timeout=20)
    while len(proxy.connections) < 4:
        await asyncio.gather(*(store.holder("a", timeout=20) for _ in range(6)))
    slow = proxy.request().hold()
    pending = asyncio.create_task(store.holder(claim.name, timeout=50))
    held = await slow.reached(timeout=20)
    for connection in set(proxy.connections) - {held.connection}:
        proxy.black_hole(connection)
    with suppress(StoreUnavailable):
        await store.renew(claim, timeout=0.2)
    assert await store.renew(claim, timeout=20)
    slow.release()
    assert await pending
    await store.aclose()


def store_with_a_slow_plugin(kubernetes: Kubernetes, folder: Path, *, expired: bool = False) -> KubernetesStore:
    """Return a store whose exec plugin adds a line to the file "runs" each time that it starts."""
    reply, later, runs = folder / "reply", folder / "later", folder / "runs"
    reply.write_text(json.dumps({"status": {"token": "expired" if expired else kubernetes.token}}))
    later.write_text(json.dumps({"status": {"token": kubernetes.token}}))
    script = f"echo >> {runs}; sleep 1.5; cat {reply}; cp {later} {reply}"
    plugin = {"apiVersion": "client.authentication.k8s.io/v1beta1", "command": "sh", "args": ["-c", script]}
    config = kubernetes.server.write_kubeconfig(kubernetes.server.url, kubernetes.namespace, {"exec": plugin})
    return KubernetesStore(lambda: AsyncClient(KubeConfig.from_file(config)))


@pytest.mark.parametrize("expired", [False, True])
async def test_exec_plugin_may_take_longer_than_a_request_timeout(
    kubernetes: Kubernetes, tmp_path: Path, expired: bool
) -> None:
    store = store_with_a_slow_plugin(kubernetes, tmp_path, expired=expired)

    async def answers() -> bool:
        with suppress(StoreUnavailable):
            return await store.holder("a", timeout=1) is None
        return False

    async with aclosing(store):
        await eventually(answers, timeout=40)


async def test_timeout_opens_no_second_client_while_the_exec_plugin_runs(
    kubernetes: Kubernetes, tmp_path: Path
) -> None:
    async with aclosing(store_with_a_slow_plugin(kubernetes, tmp_path)) as store:
        with pytest.raises(StoreUnavailable):
            await store.holder("a", timeout=0.5)
        # A timeout between the end of the login and the first reply does replace the client, so allow plenty of time.
        assert await store.holder("a", timeout=40) is None
    assert (tmp_path / "runs").read_text() == "\n"


async def test_work_is_cancelled_when_the_server_freezes(kubernetes: Kubernetes, new_store: NewStore) -> None:
    store = new_store()  # without `Network`, whose connections would be shared by all clients of the store
    with pytest.raises(LeaseLost) as caught:
        async with FencedLock(store, "a", ttl=3) as old:
            kubernetes.server.pause()
            await asyncio.sleep(10)
            pytest.fail("the work wasn't cancelled")
    assert caught.value.reason == "expired"
    with pytest.raises(StoreUnavailable, match=r"within 0\.5 s"):
        await store.holder("a", timeout=0.5)
    kubernetes.server.resume()
    async with FencedLock(store, "a", wait=30) as new:
        assert new.token > old.token


async def test_request_can_be_cancelled_while_it_connects(kubernetes: Kubernetes, store: KubernetesStore) -> None:
    """Timeouts also depend on this, because they cancel the request."""
    kubernetes.server.pause()
    for turns in range(30):
        request = asyncio.create_task(store.holder("a", timeout=100))
        for _ in range(turns):
            await asyncio.sleep(0)
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request


@pytest.mark.timeout(240)
async def test_watch_recovers_from_a_restart_and_an_expired_version(own_kubernetes: Kubernetes, claim: Claim) -> None:
    network, hints = Network(own_kubernetes), list[float]()
    async with aclosing(KubernetesStore(lambda: own_kubernetes.client(transport=network))) as store:
        await store.acquire(claim, queue=False, timeout=10)
        with store.watch(claim.name, hints.append):
            await eventually(lambda: len(hints) == 2, timeout=20)
            own_kubernetes.server.kill()
            with pytest.raises(StoreUnavailable):
                await store.renew(claim, timeout=10)
            own_kubernetes.server.start()
            network.outdate_next_watch, network.watches = True, 0  # the server responds with "410 Gone"
            await eventually(lambda: network.watches >= 2, timeout=20)
            assert await store.renew(claim, timeout=10)
            hints.clear()
            assert await store.release(claim, timeout=10)
            await eventually(lambda: hints, timeout=20)


async def test_throttled_acquisition_is_retried(
    kubernetes: Kubernetes, store: KubernetesStore, caplog: pytest.LogCaptureFixture
) -> None:
    name, everything = kubernetes.namespace, ["*"]
    rule = {
        "subjects": [{"kind": "ServiceAccount", "serviceAccount": {"name": "app", "namespace": name}}],
        "resourceRules": [dict.fromkeys(["verbs", "apiGroups", "resources", "namespaces"], everything)],
    }
    no_seats = {"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}}
    for kind, spec in [
        ("PriorityLevelConfiguration", {"type": "Limited", "limited": no_seats}),
        ("FlowSchema", {"priorityLevelConfiguration": {"name": name}, "rules": [rule]}),
    ]:
        body = {"apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        kubernetes.kubectl("create", "--validate=false", "--filename=-", stdin=json.dumps(body))

    with ExitStack() as connections:
        # The server always allows one request at a time, so occupy that slot with a request that lacks its body.
        server, path = kubernetes.server, f"/apis/coordination.k8s.io/v1/namespaces/{name}/leases"
        headers = {"Authorization": f"Bearer {kubernetes.token}", "Content-Length": "1"}
        while server.get(path, kubernetes.token).status_code != 429:
            stalled = connections.enter_context(closing(HTTPSConnection("127.0.0.1", server.port, context=server.tls)))
            stalled.request("POST", path, headers=headers)
            await asyncio.sleep(0.2)
        waiter = asyncio.create_task(FencedLock(store, "a", ttl=100).acquire())
        await eventually(lambda: "(429" in caplog.text, timeout=20)
    assert await (await waiter).release()
