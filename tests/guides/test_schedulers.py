"""The jobs of docs/guides/scheduler.md and docs/guides/other-schedulers.md."""

import asyncio
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import pytest
from redis.asyncio import Redis

from aioelect import Elector, Run, Scheduler
from aioelect.testing import MemoryStore
from support.commands import PATIENCE
from support.guides import load_block
from support.servers import Server
from support.shop import from_midnight
from support.wait import eventually


async def test_repeated_run_overwrites_only_its_own_count(server: Server) -> None:
    guide = load_block("scheduler.md", "count_customers", {"Redis()": f"Redis.from_url({server.url!r})"})
    first, second = datetime(2020, 1, 1, tzinfo=UTC), datetime(2020, 1, 2, tzinfo=UTC)

    async def has_job() -> bool:
        return bool(await guide.scheduler.list_jobs())

    async with guide.redis, guide.scheduler.running():
        await eventually(has_job, PATIENCE)
        for count, due in enumerate([first, second, first], 1):
            server.call("SADD", "customers", count)
            await guide.scheduler.request_run("count_customers", due=due)
            key = f"customer-count:{due.timestamp()}"
            await eventually(lambda: server.call("GET", key) == b"%d" % count, PATIENCE)  # noqa: B023
    assert len(server.call("KEYS", "customer-count:*")) == 2
    assert server.call("GET", f"customer-count:{second.timestamp()}") == b"2"


@pytest.mark.parametrize("instances", [1, 2])
@pytest.mark.parametrize("missed", ["skip", "catch_up"])
@from_midnight
async def test_returning_tenant_gets_no_report_for_its_absence(missed: str, instances: int) -> None:
    guide = load_block("scheduler.md", "remove_report", {"jitter=60": f"jitter=60, missed={missed!r}"})
    minutes: dict[str, list[int]] = {"returns": [], "stays": []}

    async def send_report(tenant: str, run: Run) -> None:
        minutes[tenant].append(run.due.minute)

    vars(guide)["send_report"] = send_report
    store = MemoryStore()
    schedulers = [Scheduler(store, "shop") for _ in range(instances)]
    async with AsyncExitStack() as stack:
        for scheduler in schedulers:
            await stack.enter_async_context(scheduler.running())
            for tenant in minutes:
                guide.schedule_report(scheduler, tenant, "*/5 * * * *")
        await asyncio.sleep(7 * 60)
        for scheduler in schedulers:
            await guide.remove_report(scheduler, "returns")
        await asyncio.sleep(15 * 60)
        for scheduler in schedulers:
            guide.schedule_report(scheduler, "returns", "*/5 * * * *")
        await asyncio.sleep(5 * 60)
    assert minutes == {"returns": [5, 25], "stays": [5, 10, 15, 20, 25]}


FAST_APSCHEDULER = {"seconds=1": "seconds=0.05", "asyncio.run(main())": ""}


async def test_apscheduler_job_runs_again_after_an_error(redis: Redis, caplog: pytest.LogCaptureFixture) -> None:
    guide = load_block("other-schedulers.md", "work", FAST_APSCHEDULER)
    tokens = []

    async def report() -> None:
        tokens.append(elector.term and elector.term.token)
        raise KeyError

    vars(guide)["report"] = report
    elector = Elector(redis, "apscheduler")
    async with elector.running(guide.work):
        await eventually(lambda: len(tokens) >= 3, PATIENCE)
    assert tokens[0] == tokens[2]
    assert "has failed" in caplog.text


async def test_slow_apscheduler_job_overlaps_neither_itself_nor_the_next_leader(redis: Redis) -> None:
    guide = load_block("other-schedulers.md", "work", FAST_APSCHEDULER)
    steps = []

    async def report() -> None:
        steps.append("begin")
        await asyncio.sleep(0.3)
        steps.append("end")

    vars(guide)["report"] = report
    async with Elector(redis, "apscheduler").running(guide.work) as first:
        await eventually(lambda: steps, PATIENCE)
        async with Elector(redis, "apscheduler").running(guide.work):
            first.stop()
            await eventually(lambda: len(steps) >= 5, PATIENCE)
    assert steps == ["begin", "end"] * (len(steps) // 2)


async def test_apscheduler_job_that_hangs_times_out_and_its_skipped_runs_are_logged(
    redis: Redis, caplog: pytest.LogCaptureFixture
) -> None:
    guide = load_block("other-schedulers.md", "work", FAST_APSCHEDULER | {"timeout(300)": "timeout(0.3)"})
    runs = []

    async def report() -> None:
        runs.append(True)
        await asyncio.Event().wait()

    vars(guide)["report"] = report
    async with Elector(redis, "apscheduler").running(guide.work):
        await eventually(lambda: len(runs) > 1 and "this run is skipped" in caplog.text, PATIENCE)
    assert "TimeoutError" in caplog.text
