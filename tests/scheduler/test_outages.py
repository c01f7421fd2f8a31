"""After an outage of the store, the instances reconnect one after the other. The first must not act alone."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from aioelect import Scheduler
from aioelect.testing import Faults
from support.shop import DAY, FlushableStore, Shop, from_midnight


async def join(stack: AsyncExitStack, shop: Shop, count: int, **options: Any) -> list[Faults]:
    networks = [Faults(shop.store) for _ in range(count)]
    for network in networks:
        await stack.enter_async_context(shop.instance(network, **options).running())
    return networks


async def heal(first: Faults, others: list[Faults], *, lead: float) -> None:
    first.heal()
    await asyncio.sleep(lead)
    for network in others:
        network.heal()


@pytest.mark.parametrize(("ttl", "longest_backoff"), [(15, 5), (3, 3)])
@from_midnight
async def test_a_canary_that_reconnects_first_does_not_replace_the_schedule(ttl: float, longest_backoff: float) -> None:
    shop = Shop(ttl=ttl)
    async with AsyncExitStack() as stack:
        others = await join(stack, shop, 3, schedule=10)
        await asyncio.sleep(1)
        (canary,) = await join(stack, shop, 1, schedule=DAY)
        await asyncio.sleep(21)
        for network in canary, *others:
            network.fail_next(10**6)
        await asyncio.sleep(20)
        await heal(canary, others, lead=longest_backoff)
        await asyncio.sleep(43 - longest_backoff)
    assert shop.dues == [10, 20, 40, 50, 60, 70, 80]


@from_midnight
async def test_a_canary_whose_own_membership_survives_an_outage_waits_for_the_others_too(
    caplog: pytest.LogCaptureFixture,
) -> None:
    shop = Shop()
    async with AsyncExitStack() as stack:
        (other,) = await join(stack, shop, 1, schedule=10)
        await asyncio.sleep(4)
        (canary,) = await join(stack, shop, 1, schedule=DAY)
        await asyncio.sleep(20.5)  # the last renewals were at 20 s and 24 s
        for network in canary, other:
            network.fail_next(10**6)
        await asyncio.sleep(9.5)
        await heal(canary, [other], lead=4)
        await asyncio.sleep(47)
    assert shop.dues[-3:] == [60, 70, 80]
    assert caplog.text.count("is lost") == 1


@pytest.mark.parametrize("outage", [0, pytest.param(20, marks=pytest.mark.full)])
@pytest.mark.parametrize("snapshot_at", ["before a deploy", pytest.param("after it", marks=pytest.mark.full)])
@pytest.mark.parametrize("paused", [False, pytest.param(True, marks=pytest.mark.full)])
@from_midnight
async def test_a_standby_that_reconnects_first_runs_nothing_from_an_older_snapshot(
    paused: bool, snapshot_at: str, outage: float, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(store=(store := FlushableStore()))
    operator = Scheduler(store, "shop")
    await shop.run_for(1)
    go_back = store.snapshot()
    async with AsyncExitStack() as stack:
        networks = await join(stack, shop, 6)
        await asyncio.sleep(30)
        if snapshot_at == "after it":
            go_back = store.snapshot()
        await asyncio.sleep(80)
        if paused:
            await operator.pause("work")
        await asyncio.sleep(100)
        history = await operator.history("work")
        for first in networks:  # four of them are on standby
            for network in networks:
                network.fail_next(10**6)
            await asyncio.sleep(outage)
            go_back()
            store.drop_locks()
            await heal(first, networks, lead=5)
            await asyncio.sleep(40)
            assert len(shop.dues) == len(set(shop.dues))
        assert (await operator.history("work"))[-len(history) :] == history
        assert shop.dues == [100] if paused else shop.dues[:3] == [100, 200, 300]
    assert "the store has lost data" in caplog.text


@from_midnight
async def test_a_standby_takes_over_from_instances_that_have_died_during_an_outage() -> None:
    shop = Shop()
    async with AsyncExitStack() as stack:
        dead = await join(stack, shop, 2)
        await asyncio.sleep(70)
        (standby,) = await join(stack, shop, 1)
        await asyncio.sleep(1)
        for network in standby, *dead:
            network.partition()
        await asyncio.sleep(40)
        standby.heal()
        await asyncio.sleep(31)
        assert shop.dues == [100]
