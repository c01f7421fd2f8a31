"""What happens when the servers' wall clocks are wrong."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from aioelect.stores import RedisStore
from guarantees.checks import (
    MYSQL,
    QUORUMS,
    REDIS,
    REDIS_READERS,
    assert_kept,
    assert_overlap,
    assert_overlap_until_renewal,
    on,
)
from guarantees.deployments import LONG, PATIENCE, Instance
from support.faketime import WrongClock
from support.redis_locks import ask, new_claim
from support.servers import Server
from support.wait import eventually

AFFECTED = *REDIS, *QUORUMS, "postgres", *MYSQL
UNAFFECTED = "quorum-3/minority", "quorum-5/minority", "advisory"


@pytest.fixture(scope="module")
def clock() -> Iterator[WrongClock]:
    with closing(WrongClock()) as clock:
        yield clock


@pytest.fixture(scope="module")
def environment(clock: WrongClock) -> dict[str, str]:
    return clock.environment


@on(*AFFECTED)
async def test_forward_clock_jump_allows_an_overlap_until_the_next_renewal(
    clock: WrongClock, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name)
    clock.step(LONG + 1)
    await assert_overlap_until_renewal(term, b)


@on(*REDIS_READERS, "postgres")
async def test_forward_clock_jump_lets_a_writer_overlap_with_a_reader(
    clock: WrongClock, a: Instance, b: Instance, name: str
) -> None:
    term = await a.read(name)
    clock.step(LONG + 1)
    await assert_overlap_until_renewal(term, b)


@pytest.mark.full
@pytest.mark.parametrize("holder", ["lock", "reader", "permit"])
async def test_migration_to_a_clock_that_is_ahead_expires_only_readers_and_permits(
    make_server: Callable[..., Server], holder: str
) -> None:
    with closing(WrongClock()) as clock:
        clock.step(LONG + 60)
        source = make_server(version="redis-7.4")
        target = make_server(version="redis-7.4", environment=clock.environment)
        stores = RedisStore(source.client()), RedisStore(target.client())
        before, after = (store.any_permit(1) if holder == "permit" else store for store in stores)
        claim = new_claim("a", ttl=LONG)._replace(shared=holder == "reader")
        await ask(before, claim)
        assert await before.renew(claim, timeout=PATIENCE)
        assert source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 5000, "KEYS", *source.call("KEYS", "*"))
        assert target.call("DBSIZE") >= 2
        assert await after.renew(claim, timeout=PATIENCE) == (holder == "lock")


@on(*AFFECTED, "advisory")
async def test_lock_survives_a_backward_clock_jump(clock: WrongClock, a: Instance, b: Instance, name: str) -> None:
    term = await a.acquire(name)
    clock.step(-20)
    await assert_kept(term, b)
    await term.release()
    assert (await b.poll(name)).token > term.token
    clock.step(20)


@on(*AFFECTED)
async def test_fast_clock_allows_an_overlap_with_a_disconnected_holder(
    clock: WrongClock, a: Instance, b: Instance, name: str
) -> None:
    term = await a.acquire(name, ttl=30)
    a.network.cut()
    async with clock.running(20):
        await assert_overlap(term, b)


@on(*UNAFFECTED)
@pytest.mark.parametrize("how", ["jumps", "runs fast"])
async def test_wrong_clocks_do_not_affect_a_quorum_majority_or_an_advisory_lock(
    clock: WrongClock, a: Instance, b: Instance, name: str, how: str
) -> None:
    term, expired = await a.acquire(name), clock.ahead + LONG
    if how == "jumps":
        clock.step(LONG + 1)
    else:
        async with clock.running(200):
            await eventually(lambda: clock.ahead > expired, PATIENCE)
    await assert_kept(term, b)
