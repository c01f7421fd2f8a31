"""Pauses and removed jobs when the store loses its data, as a Redis without persistence does in a restart."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from aioelect import Scheduler
from aioelect.testing import Faults
from support.shop import FlushableStore, Shop, from_midnight, set_clock


@asynccontextmanager
async def three_instances(shop: Shop) -> AsyncIterator[list[tuple[Scheduler, Faults]]]:
    """Run the job's assignee, its backup and a standby, in an unknown order."""
    async with AsyncExitStack() as stack:
        networks = [Faults(shop.store) for _ in range(3)]
        instances = [(await stack.enter_async_context(shop.instance(each).running()), each) for each in networks]
        await asyncio.sleep(40)
        yield instances


@from_midnight
@pytest.mark.full
async def test_a_pause_is_restored_whichever_instance_reconnects_first() -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with three_instances(shop) as instances:
        operator = Scheduler(store, "shop")
        await operator.pause("work")
        for _, first in instances * 5:  # the roles change after each outage
            await asyncio.sleep(40)
            for _, network in instances:
                network.partition()
            store.flush()
            first.heal()
            await asyncio.sleep(120)
            for _, network in instances:
                network.heal()
            await asyncio.sleep(40)
            assert (await operator.status())["work"].paused


@pytest.mark.parametrize("first", range(3))
@from_midnight
async def test_a_pause_is_restored_after_a_restart_from_an_older_snapshot(first: int) -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with three_instances(shop) as instances:
        operator, go_back = Scheduler(store, "shop"), store.snapshot()
        await operator.pause("work")
        await asyncio.sleep(1)
        for _, network in instances:
            network.partition()
        go_back()
        assert not (await operator.status())["work"].paused
        instances[first][1].heal()
        await asyncio.sleep(120)
        for _, network in instances:
            network.heal()
        await asyncio.sleep(40)
        assert (await operator.status())["work"].paused


@from_midnight
async def test_a_pause_that_follows_the_loss_is_not_undone_by_an_older_copy() -> None:
    shop = Shop(store=(store := FlushableStore()))
    operator = Scheduler(store, "shop")
    async with shop.instance(network := Faults(store)).running():
        await asyncio.sleep(50)
        await operator.pause("work")
        await operator.resume("work")
        go_back = store.snapshot()
        await asyncio.sleep(200)
        network.partition()
        go_back()
        await operator.pause("work")
        network.heal()
        await asyncio.sleep(200)
    assert shop.dues == [100, 200]


@from_midnight
async def test_a_command_is_not_undone_if_its_clock_is_behind_that_of_the_previous_one() -> None:
    shop = Shop()
    operator = Scheduler(shop.store, "shop")
    async with shop.instance().running():
        await asyncio.sleep(40)
        await operator.request_run("work")
        await asyncio.sleep(10)
        set_clock(30)
        await operator.pause("work")
        await asyncio.sleep(100)
        assert (await operator.status())["work"].paused


@from_midnight
async def test_running_instances_restore_lost_records() -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with shop.instance().running() as scheduler:
        await asyncio.sleep(199.5)
        store.flush()
        await asyncio.sleep(50)
    assert shop.dues == [100, 200]
    assert len((await scheduler.status())["work"].history) == 2


@from_midnight
async def test_a_copy_replaces_the_younger_record_that_a_new_instance_has_created() -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with shop.instance(faults := Faults(store), missed="catch_up").running():
        await asyncio.sleep(550)
        faults.partition()
        store.flush()
        await asyncio.sleep(200)
        await shop.run_for(10, missed="catch_up")
        faults.heal()
        await asyncio.sleep(30)
    assert shop.dues == list(range(100, 701, 100))


@pytest.mark.parametrize("keeper", range(3))
@from_midnight
async def test_the_last_instance_with_a_job_runs_it_even_if_the_notification_was_lost(keeper: int) -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with three_instances(shop) as instances:
        _, network = instances.pop(keeper)
        network.partition()
        for scheduler, _ in instances:
            await scheduler.remove("work")
        await asyncio.sleep(1)
        store.flush()
        await asyncio.sleep(20)  # the other instances create a new roster
        network.heal()
        await asyncio.sleep(200)
    assert shop.dues == [100, 200]


@from_midnight
async def test_remove_returns_if_the_record_was_lost_during_the_run() -> None:
    shop = Shop(lambda _: asyncio.sleep(5), store := FlushableStore())
    network = Faults(store)
    network.delay(0.05)
    async with shop.instance(network).running() as scheduler:
        await asyncio.sleep(102)
        store.flush()
        await asyncio.wait_for(scheduler.remove("work"), 10)


@from_midnight
async def test_restoring_a_record_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    shop = Shop(store=(store := FlushableStore()))
    async with shop.instance().running():
        await asyncio.sleep(150)
        store.flush()
        await asyncio.sleep(60)
    assert caplog.text.count("the store has lost data") == 1
