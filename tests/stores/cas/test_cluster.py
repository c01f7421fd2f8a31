"""Faults in a cluster of three ZooKeeper or Consul servers."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, suppress
from itertools import permutations

import pytest

from aioelect import FencedLock, LeaseLost, StoreUnavailable, Term
from aioelect.stores import ConsulStore, ZooKeeperStore
from aioelect.stores.abc import Store
from support.consul import Consul
from support.ensemble import Ensemble, Member
from support.terms import renew_once
from support.wait import eventually
from support.zookeeper import ZooKeeper

pytestmark = [pytest.mark.full, pytest.mark.timeout(240)]

NewStore = Callable[..., Store]


@pytest.fixture(scope="module", params=[ZooKeeper, Consul])
def shared_ensemble(request: pytest.FixtureRequest) -> Iterator[Ensemble]:
    with request.param(3) as ensemble:
        yield ensemble


@pytest.fixture
def ensemble(shared_ensemble: Ensemble) -> Ensemble:
    shared_ensemble.start()
    return shared_ensemble


@pytest.fixture
async def new_store(ensemble: Ensemble, name: str) -> AsyncIterator[NewStore]:
    """Return a factory of stores that connect to the given members in order, or by default to all members."""
    async with AsyncExitStack() as stack:

        def new(*members: Member) -> Store:
            hosts = [f"127.0.0.1:{member.port}" for member in members or ensemble.members]
            store: Store
            if isinstance(ensemble, ZooKeeper):
                store = ZooKeeperStore(hosts, prefix=name)
            else:
                store = ConsulStore([f"http://{host}" for host in hosts], prefix=name)
            stack.push_async_callback(store.aclose)
            return store

        yield new


def followers(ensemble: Ensemble) -> list[Member]:
    leader = ensemble.leader
    return [member for member in ensemble.members if member is not leader]


async def renewed(term: Term) -> bool:
    with suppress(StoreUnavailable):
        await renew_once(term)
        return True
    return False


async def test_first_request_skips_a_server_that_is_down(ensemble: Ensemble, new_store: NewStore) -> None:
    down, up = followers(ensemble)
    down.kill()
    assert await new_store(down, up).holder("a", timeout=20) is None


async def test_lock_is_kept_when_its_server_freezes(ensemble: Ensemble, new_store: NewStore) -> None:
    frozen, healthy = followers(ensemble)
    async with FencedLock(new_store(frozen, healthy), "a", ttl=8) as term:
        frozen.pause()
        await asyncio.sleep(7)
        assert term.is_valid


async def test_single_attempt_of_a_new_process_skips_a_frozen_server(ensemble: Ensemble, new_store: NewStore) -> None:
    frozen, healthy = followers(ensemble)
    frozen.pause()
    async with FencedLock(new_store(frozen, healthy), "a", wait=0) as term:
        holder = await new_store(frozen, healthy).holder("a", timeout=5)
        assert holder and holder.token == term.token


async def test_locks_are_kept_when_the_leader_freezes(ensemble: Ensemble, new_store: NewStore) -> None:
    """The locks have the default ttl, are at different points of their cycles, and list the servers in all orders."""
    leader, terms = ensemble.leader, []
    async with AsyncExitStack() as stack:
        for number, members in enumerate(2 * list(permutations(ensemble.members))):
            terms.append(await stack.enter_async_context(FencedLock(new_store(*members), str(number))))
            await asyncio.sleep(0.4)
        leader.pause()
        await asyncio.sleep(12)  # Any lock that is still valid after 0.8 ttl has been renewed without the old leader.
        assert all(term.is_valid for term in terms)


async def test_holders_never_overlap_while_the_leader_is_killed(ensemble: Ensemble, new_store: NewStore) -> None:
    tokens: list[int] = []
    done = False

    async def contend(store: Store) -> None:
        while not done:
            with suppress(LeaseLost):
                async with FencedLock(store, "a", ttl=4) as term:
                    before = len(tokens)
                    await asyncio.sleep(0.02)
                    assert len(tokens) == before
                    tokens.append(term.token)

    members, leader = ensemble.members, ensemble.leader
    async with (
        FencedLock(new_store(leader, *followers(ensemble)), "kept", ttl=100) as kept,
        asyncio.TaskGroup() as group,
    ):
        for first in range(3):
            group.create_task(contend(new_store(*members[first:], *members[:first])))
        await eventually(lambda: len(tokens) >= 10, timeout=60)
        leader.kill()
        target = len(tokens) + 10
        await eventually(lambda: len(tokens) >= target, timeout=60)
        done = True
        await eventually(lambda: renewed(kept), timeout=30)
    assert tokens == sorted(set(tokens))


async def test_leader_without_a_majority_confirms_nothing(ensemble: Ensemble, new_store: NewStore) -> None:
    store = new_store(ensemble.leader)
    others = followers(ensemble)
    with pytest.raises(LeaseLost):
        async with FencedLock(store, "a", ttl=2) as term:
            for member in others:
                member.pause()
            assert not await renewed(term)
            await asyncio.sleep(10)
    with pytest.raises(StoreUnavailable):
        await FencedLock(store, "b", wait=0).acquire()
    await asyncio.to_thread(ensemble.start)
    async with FencedLock(new_store(), "a", wait=60) as successor:
        assert successor.token > term.token
