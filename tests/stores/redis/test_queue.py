"""How each kind of lock passes to its waiters, and what they are told. faults/test_redis_queue.py adds faults."""

import pytest

from aioelect.stores import RedisStore
from aioelect.stores.abc import Claim, Granted, Held, Locking
from support.redis_locks import LONG, TIMEOUT, ask, join_queue, key, new_claim, published
from support.servers import Server

each_kind = pytest.mark.parametrize("kind", ["lock", "permit", "reader"])
exclusive_kinds = pytest.mark.parametrize("kind", ["lock", "permit"])


class Scene:
    """The lock "a", or the only permit of the semaphore "a".

    If the kind is "reader", the claims that are made with `may_read` are readers, and the others are writers.
    """

    def __init__(self, server: Server, kind: str) -> None:
        self._server = server
        self._kind = kind
        self._client = server.client()
        self.store = RedisStore(self._client)
        self.prefix = key("a", "#" if kind == "permit" else "")

    def _locking(self) -> Locking:
        store = RedisStore(self._client)  # a new store runs the release script even for an uncontended lock
        return store.any_permit(1) if self._kind == "permit" else store

    def claim(self, identity: str, *, may_read: bool = False) -> Claim:
        return new_claim("a")._replace(identity=identity, shared=may_read and self._kind == "reader")

    async def ask(self, claim: Claim, *, queue: bool = False) -> Granted | Held:
        return await ask(self._locking(), claim, queue=queue)

    async def hold(self, *, may_read: bool = False) -> Claim:
        claim = self.claim("holder", may_read=may_read)
        assert isinstance(await self.ask(claim), Granted)
        return claim

    async def wait(self, identity: str, *, may_read: bool = False) -> Claim:
        return await join_queue(self._server, self._locking(), self.claim(identity, may_read=may_read))

    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0) -> list[str]:
        """Release a claim, and return the messages that this has published."""
        with published(self._server) as messages:
            await self._locking().release(claim, keep_place=keep_place, hold_for=hold_for, timeout=TIMEOUT)
        return messages

    async def waiters(self) -> list[str | None]:
        return list(await self.store.waiters("a", timeout=TIMEOUT))

    def expire(self) -> None:
        assert self._server.call("DEL", self.prefix)


@pytest.fixture
def scene(server: Server, kind: str) -> Scene:
    return Scene(server, kind)


def turn_of(claim: Claim) -> str:
    return f"{LONG * 1000} {claim.waiter}"


@each_kind
async def test_released_lock_is_reserved_for_the_first_waiter(scene: Scene) -> None:
    holder = await scene.hold(may_read=True)
    first, second = await scene.wait("first"), await scene.wait("second")
    assert await scene.release(holder) == [turn_of(first)]
    assert await scene.waiters() == ["second"]
    assert isinstance(await scene.ask(second), Held)
    assert isinstance(await scene.ask(first), Granted)


@each_kind
async def test_expired_lock_is_reserved_for_the_first_waiter_when_another_asks(scene: Scene, server: Server) -> None:
    await scene.hold()
    first = await scene.wait("first")
    scene.expire()
    with published(server) as messages:
        second = await scene.wait("second", may_read=True)
    assert messages == [turn_of(first)]
    assert await scene.waiters() == ["second"]
    assert isinstance(await scene.ask(second), Held)
    assert isinstance(await scene.ask(first), Granted)


@each_kind
async def test_waiter_that_acquires_an_expired_lock_leaves_the_queue_quietly(scene: Scene, server: Server) -> None:
    await scene.hold()
    first = await scene.wait("first", may_read=True)
    await scene.wait("second")
    scene.expire()
    with published(server) as messages:
        assert isinstance(await scene.ask(first, queue=True), Granted)
    assert not messages
    assert await scene.waiters() == ["second"]


@each_kind
async def test_waiter_that_gives_up_leaves_the_queue(scene: Scene) -> None:
    await scene.hold()
    first = await scene.wait("first", may_read=True)
    await scene.wait("second")
    await scene.release(first)
    assert await scene.waiters() == ["second"]


@each_kind
async def test_waiter_that_gives_up_passes_its_reservation_on(scene: Scene) -> None:
    holder = await scene.hold()
    first, last = await scene.wait("first", may_read=True), await scene.wait("last", may_read=True)
    await scene.release(holder)
    assert await scene.release(first) == [turn_of(last)]
    await scene.release(last)
    await scene.hold()


@each_kind
async def test_queue_expires_but_outlasts_its_waiters(scene: Scene, server: Server) -> None:
    await scene.hold()
    await scene.wait("first", may_read=True)
    await scene.ask(scene.claim("second", may_read=True)._replace(ttl=1), queue=True)
    for suffix in ":queue", ":waiters":
        assert server.call("TTL", scene.prefix + suffix) > LONG


@exclusive_kinds
async def test_holder_that_keeps_its_place_gets_the_reservation(scene: Scene) -> None:
    holder = await scene.hold()
    await scene.wait("other")
    (message,) = await scene.release(holder, keep_place=True)
    assert message.endswith(holder.waiter)
    assert await scene.waiters() == ["other"]


@exclusive_kinds
@pytest.mark.parametrize("hold_for", [0, 30])
async def test_release_without_a_queue_tells_all_watchers_when_to_ask(scene: Scene, hold_for: int) -> None:
    assert await scene.release(await scene.hold(), hold_for=hold_for) == [str(hold_for * 1000)]


@each_kind
async def test_forced_release_tells_all_watchers(scene: Scene, server: Server, kind: str) -> None:
    granted = await scene.ask(scene.claim("holder", may_read=True))
    assert isinstance(granted, Granted) and granted.token
    with published(server) as messages:
        assert await scene.store.force_release("a#0" if kind == "permit" else "a", granted.token, timeout=TIMEOUT)
    assert messages == ["0"]
