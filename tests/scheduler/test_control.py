"""Inspecting and controlling jobs from a process that doesn't define them."""

import asyncio
from datetime import datetime, timedelta
from functools import partial

import pytest
from redis.asyncio import Redis

from aioelect import ConfigurationError, Run, Scheduler, StillRunning, StoreUnavailable, UnknownJob, UsageError
from aioelect.scheduler import list_schedulers
from aioelect.testing import Faults
from support.servers import Server
from support.shop import DAY, START, Shop, fail, from_midnight, set_clock
from support.virtual import forever, ignore_cancellation
from support.wait import eventually


@from_midnight
async def test_status_shows_the_running_and_the_last_run() -> None:
    shop = Shop(lambda _: asyncio.sleep(10))
    outsider = Scheduler(shop.store, "shop")
    assert await outsider.status() == {}
    async with shop.instance().running():
        await asyncio.sleep(205)
        status = (await outsider.status())["work"]
    assert (status.schedule, status.running_on) == ("every 100 s", "pod")
    assert (status.assigned_to, status.attempt, round(status.duration or 0)) == ("pod", 1, 5)
    assert status.next_run == START + timedelta(seconds=300)
    assert status.last_run and status.last_run.due == START + timedelta(seconds=100)
    await outsider.forget("work")
    assert await outsider.status() == {}


@from_midnight
async def test_status_reads_only_the_chosen_jobs() -> None:
    shop = Shop()
    scheduler, outsider = shop.instance(), Scheduler(shop.store, "shop")
    scheduler.add(fail, 100)
    async with scheduler.running():
        await asyncio.sleep(1)
    assert await outsider.list_jobs() == ["fail", "work"]
    assert list(await outsider.status(["work"])) == ["work"]


@pytest.mark.parametrize(
    ("names", "error", "message"),
    [(["wrok"], UnknownJob, "did you mean 'work'"), ("work", ConfigurationError, "a list of job names")],
)
@from_midnight
async def test_status_rejects_invalid_names(names: list[str] | str, error: type[Exception], message: str) -> None:
    shop = Shop()
    await shop.run_for(1)
    with pytest.raises(error, match=message):
        await Scheduler(shop.store, "shop").status(names)


@from_midnight
async def test_status_reports_a_run_that_keeps_waiting_for_the_concurrency_limit() -> None:
    scheduler = Scheduler(Shop().store, "shop", concurrency=1)
    scheduler.add(forever, 99)
    scheduler.add(fail, 100)
    async with scheduler.running():
        await asyncio.sleep(150)
        assert (await scheduler.status())["fail"].problem is None
        await asyncio.sleep(20)
        assert "concurrency limit" in str((await scheduler.status())["fail"].problem)


@from_midnight
async def test_the_number_of_waiting_repeats_is_limited() -> None:
    scheduler = Shop().instance()
    for days in range(1, 101):
        await scheduler.request_run("work", due=START - timedelta(days))
    with pytest.raises(UsageError, match="already has 100 requested runs"):
        await scheduler.request_run("work", due=START)


@from_midnight
async def test_forget_resets_a_job_that_instances_still_have() -> None:
    shop = Shop()
    async with shop.instance().running() as scheduler, shop.instance().running():
        await asyncio.sleep(150)
        await scheduler.pause("work")
        await Scheduler(shop.store, "shop").forget("work")
        await asyncio.sleep(5)
        status = (await scheduler.status())["work"]
    assert (status.paused, status.history, status.assigned_to) == (False, (), "pod")


@from_midnight
async def test_scheduler_is_listed_while_it_has_jobs_in_the_store() -> None:
    shop = Shop()
    assert await list_schedulers(shop.store) == []
    await shop.run_for(1)
    assert await list_schedulers(shop.store) == ["shop"]
    await Scheduler(shop.store, "shop").forget("work")
    assert await list_schedulers(shop.store) == []


async def test_scheduler_is_listed_only_under_its_prefix(redis: Redis) -> None:
    scheduler = Scheduler(redis, "billing", prefix="shop")
    scheduler.add(forever, 3e8)
    async with scheduler.running():
        assert await eventually(lambda: list_schedulers(redis, prefix="shop"), 30) == ["billing"]
    assert await list_schedulers(redis, prefix="blog") == []


@from_midnight
async def test_run_requests_that_are_still_pending_are_merged() -> None:
    shop = Shop(lambda _: asyncio.sleep(10))
    outsider = Scheduler(shop.store, "shop")
    async with shop.instance().running():
        for seconds in 20, 2, 2:
            await asyncio.sleep(seconds)
            await outsider.request_run("work")
        assert shop.dues == [20]
        await asyncio.sleep(100)
    assert shop.dues == [20, 22, 100]
    with pytest.raises(UnknownJob, match="no job 'wrok'"):
        await outsider.request_run("wrok")


@from_midnight
async def test_history_has_the_last_twenty_runs_newest_first() -> None:
    shop = Shop(lambda run: fail() if run.due.second % 2 else asyncio.sleep(0.5))
    await shop.run_for(30.9, schedule=1)
    history = await Scheduler(shop.store, "shop").history("work")
    assert [run.due.second for run in history] == list(range(30, 10, -1))
    assert [(run.outcome, round(run.duration or 0, 1), run.error, run.identity) for run in history[:2]] == [
        ("succeeded", 0.5, None, "pod"),
        ("failed", 0, "ValueError: no paper", "pod"),
    ]


@from_midnight
async def test_request_run_repeats_the_run_of_a_given_due_time() -> None:
    shop = Shop()
    async with shop.instance().running():
        await asyncio.sleep(250)
        for seconds in 100, 200:
            await Scheduler(shop.store, "shop").request_run("work", due=START + timedelta(seconds=seconds))
        await asyncio.sleep(60)
    assert shop.dues == [100, 200, 100, 200, 300]


@pytest.mark.parametrize("due", [datetime(2020, 1, 1), START + timedelta(1)], ids=["naive", "future"])  # noqa: DTZ001
@from_midnight
async def test_a_naive_or_future_due_time_is_rejected(due: datetime) -> None:
    with pytest.raises(ConfigurationError, match=r"^due="):
        await Shop().instance().request_run("work", due=due)


@pytest.mark.parametrize("method", ["history", "request_run", "pause", "resume", "cancel"])
@from_midnight
async def test_a_misspelled_job_name_suggests_the_closest_match_and_changes_nothing(method: str) -> None:
    shop = Shop()
    await shop.run_for(1)
    with pytest.raises(UnknownJob, match="did you mean 'work'"):
        await getattr(Scheduler(shop.store, "shop"), method)("wrok")
    assert await shop.store.read_record("job:shop:wrok", timeout=1) is None


@pytest.mark.parametrize(("missed", "dues"), [("skip", [100, 300]), ("catch_up", [100, 200, 300])])
@from_midnight
async def test_a_pause_survives_a_restart_and_resume_applies_the_missed_policy(missed: str, dues: list[int]) -> None:
    shop = Shop()
    outsider = Scheduler(shop.store, "shop")
    await shop.run_for(150, missed=missed)
    await outsider.pause("work")
    async with shop.instance(missed=missed).running():
        await asyncio.sleep(200)
        status = (await outsider.status())["work"]
        assert (shop.dues, status.paused, status.next_run) == ([100], True, None)
        await outsider.resume("work")
        await asyncio.sleep(5)
    assert shop.dues == dues


@from_midnight
async def test_cancel_waits_for_the_cleanup_and_prevents_retries() -> None:
    cleaned_up = []

    async def body(_: Run) -> None:
        try:
            await forever()
        finally:
            await asyncio.sleep(2)
            cleaned_up.append(True)

    shop = Shop(body)
    async with shop.instance(retries=3).running(), shop.instance(retries=3).running():
        await asyncio.sleep(110)
        run = await Scheduler(shop.store, "shop").cancel("work")
        assert run and run.outcome == "cancelled" and cleaned_up
        await asyncio.sleep(80)
        assert (shop.dues, shop.outcomes) == ([100], ["cancelled"])


@from_midnight
async def test_cancel_ends_a_run_that_waits_for_its_retry() -> None:
    shop = Shop(fail)
    async with shop.instance(retries=3, retry_pause=30).running() as scheduler:
        await asyncio.sleep(110)
        await scheduler.cancel("work")
        await asyncio.sleep(80)
    assert shop.dues == [100]


@from_midnight
async def test_cancel_without_a_run_returns_none() -> None:
    shop = Shop()
    async with shop.instance().running() as scheduler:
        await asyncio.sleep(50)
        assert await scheduler.cancel("work") is None
        await asyncio.sleep(60)
    assert shop.outcomes == ["succeeded"]


@pytest.mark.parametrize("duration", [99, 99.99], ids=["between the runs", "during the next run"])
@from_midnight
async def test_a_delayed_cancel_request_never_cancels_the_next_run(duration: float) -> None:
    shop = Shop(lambda _: asyncio.sleep(duration))
    slow = Faults(shop.store)
    slow.delay(0, 0.9)
    async with shop.instance().running():
        await asyncio.sleep(99.5 + duration)
        run = await Scheduler(slow, "shop").cancel("work")
        await asyncio.sleep(100)
    assert run and run.outcome == "succeeded"
    assert shop.outcomes[:2] == ["succeeded"] * 2


@from_midnight
async def test_cancel_names_the_instance_whose_run_does_not_end() -> None:
    shop = Shop(lambda _: ignore_cancellation(20))
    async with shop.instance().running() as scheduler:
        await asyncio.sleep(101)
        with pytest.raises(StillRunning, match="on pod within 2 s"):
            await scheduler.cancel("work", timeout=2)


@from_midnight
async def test_a_cancelled_run_is_not_repeated_after_a_crash() -> None:
    shop = Shop(forever)
    async with shop.instance(faults := Faults(shop.store)).running():
        await asyncio.sleep(101)
        faults.partition()
        cancelling = asyncio.create_task(Scheduler(shop.store, "shop").cancel("work"))
        await shop.run_for(40)
    assert (run := await cancelling) and run.outcome == "cancelled"
    assert shop.dues == [100]


@from_midnight
async def test_a_forgotten_job_does_not_catch_up_when_it_is_added_again() -> None:
    shop = Shop()
    run_for = partial(shop.run_for, schedule=DAY, missed="catch_up")
    await run_for(10)
    await Scheduler(shop.store, "shop").forget("work")
    await asyncio.sleep(180 * DAY)
    await run_for(10)
    assert not shop.runs


@from_midnight
async def test_status_reports_a_record_from_the_future_and_forget_resets_it() -> None:
    shop = Shop(lambda _: asyncio.sleep(0))
    async with shop.instance().running() as scheduler, shop.instance().running():
        await asyncio.sleep(99.5)
        set_clock(3650 * DAY)
        await asyncio.sleep(1)
        set_clock(150)
        assert "check the clocks" in str((await scheduler.status())["work"].problem)
        await scheduler.forget("work")
        await asyncio.sleep(60)
        assert (await scheduler.status())["work"].problem is None
    assert shop.dues == [3650 * DAY, 200]


@from_midnight
async def test_a_job_is_unassigned_after_its_last_instance_has_died() -> None:
    shop = Shop(forever)
    async with shop.instance(faults := Faults(shop.store)).running():
        await asyncio.sleep(101)
        faults.partition()
        await asyncio.sleep(60)
        status = (await Scheduler(shop.store, "shop").status())["work"]
    assert (status.assigned_to, status.running_on) == (None, None)


@from_midnight
async def test_cancel_does_not_blame_the_instance_for_an_outage_of_the_store() -> None:
    shop = Shop(lambda _: ignore_cancellation(10))
    faults = Faults(shop.store)
    async with shop.instance().running():
        await asyncio.sleep(101)
        asyncio.get_running_loop().call_later(2, faults.partition)
        with pytest.raises(StoreUnavailable, match="unknown whether the run has ended"):
            await Scheduler(faults, "shop").cancel("work")
    assert shop.outcomes == ["cancelled"]


async def test_forget_deletes_the_key_of_a_job_in_redis(server: Server, redis: Redis) -> None:
    async with Scheduler(redis, "shop").running() as scheduler:
        scheduler.add(fail, DAY)
        await eventually(lambda: server.call("KEYS", "*job:shop:fail*"), 30)
    await scheduler.forget("fail")
    assert not server.call("KEYS", "*job:shop:fail*")


@from_midnight
async def test_a_job_can_be_removed_while_it_waits_for_the_concurrency_limit() -> None:
    shop = Shop()
    scheduler = Scheduler(shop.store, "shop", concurrency=1)
    scheduler.add(forever, 99)
    scheduler.add(shop.work, 100)
    async with scheduler.running():
        await asyncio.sleep(110)
        await scheduler.remove("work")
        await scheduler.cancel("forever")
        await asyncio.sleep(10)
    assert not shop.runs
