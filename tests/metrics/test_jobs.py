"""The metrics of scheduled jobs."""

import asyncio

import pytest

from aioelect import Run, Scheduler
from aioelect.metrics import Metrics
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.metrics import Registry
from support.virtual import forever


@virtual_time
async def test_a_running_job_is_reported_until_it_ends(registry: Registry) -> None:
    scheduler = Scheduler(MemoryStore(), "eu:shop", listeners=[Metrics(registry)])
    scheduler.add(forever, 3e8)
    async with scheduler.running():
        await scheduler.request_run("forever")
        await asyncio.sleep(100)
        assert (registry.held_for("running"), registry.held_for("held")) == ({"forever": 100}, {})
        await scheduler.cancel("forever")
        await asyncio.sleep(1)
        assert registry.held_for("running") == {}


@virtual_time
async def test_a_job_reports_its_runs_durations_and_timestamps(registry: Registry) -> None:
    def get(metric: str, **labels: str) -> float | None:
        return registry.get_sample_value(f"aioelect_job_{metric}", {"scheduler": "shop", "name": "work", **labels})

    store = MemoryStore()
    scheduler = Scheduler(store, "shop", listeners=[Metrics(registry)])

    @scheduler.job(3e8, retries=1)
    async def work(run: Run) -> None:
        await asyncio.sleep(2)
        assert run.attempt == 2

    async with scheduler.running():
        await scheduler.request_run("work")
        await asyncio.sleep(60)
        next_run = get("next_run_timestamp_seconds")
    status = (await scheduler.status())["work"]
    assert (get("runs_total", outcome="succeeded"), get("runs_total", outcome="failed")) == (1, 0)
    assert get("duration_seconds_sum") == pytest.approx(4, abs=0.1)
    assert status.next_run and next_run == status.next_run.timestamp()
    assert status.last_success and get("last_success_timestamp_seconds") == status.last_success.timestamp()


@virtual_time
async def test_a_paused_job_is_reported_as_paused_and_has_no_next_run(registry: Registry) -> None:
    labels = {"scheduler": "shop", "name": "forever"}
    scheduler = Scheduler(MemoryStore(), "shop", listeners=[Metrics(registry)])
    scheduler.add(forever, 3e8)
    async with scheduler.running():
        await scheduler.pause("forever")
        await asyncio.sleep(1)
        assert registry.get_sample_value("aioelect_job_paused", labels) == 1 and not registry.next_runs()
        await scheduler.resume("forever")
        await asyncio.sleep(1)
        assert registry.get_sample_value("aioelect_job_paused", labels) == 0 and registry.next_runs()
    assert not registry.next_runs()


@virtual_time
async def test_removed_job_has_no_next_run_even_if_the_store_is_down(registry: Registry) -> None:
    faults = Faults(MemoryStore())
    scheduler = Scheduler(faults, "shop", listeners=[Metrics(registry)])
    scheduler.add(forever, 3e8)
    async with scheduler.running():
        await asyncio.sleep(1)
        faults.partition()
        await scheduler.remove("forever")
        await asyncio.sleep(60)
        assert not registry.next_runs()


@virtual_time
async def test_job_that_is_removed_and_added_again_has_a_next_run(registry: Registry) -> None:
    faults = Faults(MemoryStore())
    faults.delay(0.01)
    scheduler = Scheduler(faults, "shop", listeners=[Metrics(registry)])
    scheduler.add(forever, 3e8)
    async with scheduler.running():
        await asyncio.sleep(1)
        await scheduler.remove("forever")
        scheduler.add(forever, 3e8)
        await asyncio.sleep(60)
        assert registry.next_runs()
