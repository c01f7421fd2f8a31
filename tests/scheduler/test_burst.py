"""Many jobs that are due at the same time, and jobs beside many locks."""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from aioelect import FencedLock, Run, Scheduler, aclose
from aioelect.testing import Faults
from support.shop import Shop, from_midnight
from support.wait import eventually

JOBS = 500
INTERVAL = 10


@pytest.mark.full
@pytest.mark.parametrize("store", ["server", "postgres"])
async def test_each_job_in_a_burst_runs_once_and_a_held_lock_stays_valid(
    store: str, request: pytest.FixtureRequest
) -> None:
    server = request.getfixturevalue(store)
    url = server if store == "postgres" else server.url
    runs, due = Counter[str](), (time.time() // INTERVAL + 2) * INTERVAL

    async def work(run: Run) -> None:
        if run.due.timestamp() == due:
            runs[run.term.name] += 1

    schedulers = [Scheduler(url, "shop") for _ in range(2)]
    async with AsyncExitStack() as stack:
        stack.push_async_callback(aclose, url)
        term = await stack.enter_async_context(FencedLock(url, "held"))
        for scheduler in schedulers:
            for number in range(JOBS):
                # With "catch_up", no run is skipped on a slow machine.
                scheduler.add(work, INTERVAL, name=f"job-{number}", missed="catch_up")
            await stack.enter_async_context(scheduler.running())
        await eventually(lambda: len(runs) == JOBS, 120)
        assert term.is_valid
    assert set(runs.values()) == {1}


@from_midnight
async def test_steady_load_of_locks_does_not_starve_a_job() -> None:
    async def load(name: str) -> None:
        while is_loaded:
            async with FencedLock(store, name, wait=None):
                pass

    shop = Shop()
    store = Faults(shop.store)
    store.max_in_flight = 4
    store.delay(0.1)
    is_loaded = True
    async with shop.instance(store).running(), asyncio.TaskGroup() as group:
        await asyncio.sleep(50)
        for number in range(10):
            group.create_task(load(f"lock-{number}"))
        await asyncio.sleep(200)
        dues = shop.dues
        is_loaded = False
    assert dues == [100, 200]
