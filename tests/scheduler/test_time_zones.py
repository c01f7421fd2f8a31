"""A deploy changes the rules of a job's time zone. Mexico City abolished daylight saving time in 2022."""

import asyncio
import io
import struct
from collections.abc import Callable
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from aioelect import Cron, Daily, Scheduler
from aioelect.testing import virtual_time
from support.shop import DAY, START, Shop, set_clock

MakeSchedule = Callable[[ZoneInfo], Daily | Cron]


def mexico_city(rule: str) -> ZoneInfo:
    """Build a zone from a TZif file (RFC 8536) without transitions, so that its POSIX rule always applies."""
    block = b"TZif2" + bytes(15) + struct.pack(">6l", 0, 0, 0, 0, 1, 4) + struct.pack(">lbb", -21600, 0, 0) + b"CST\0"
    return ZoneInfo.from_file(io.BytesIO(2 * block + f"\n{rule}\n".encode()), key="America/Mexico_City")


OLD = mexico_city("CST6CDT,M4.1.0,M10.5.0")  # in May, 03:00 is at 08:00 UTC
NEW = mexico_city("CST6")  # it is at 09:00 UTC

daily = partial(Daily, "03:00")
monthly = partial(Cron, "0 3 1 * *")

each_schedule = pytest.mark.parametrize(
    ("schedule", "days"), [(daily, ["05-01", "05-02", "05-03"]), (monthly, ["05-01"])], ids=["daily", "monthly"]
)
each_policy = pytest.mark.parametrize("missed", ["skip", "catch_up"])
each_change = pytest.mark.parametrize(("before", "after"), [(OLD, NEW), (NEW, OLD)], ids=["deploy", "rollback"])


def set_date(text: str) -> None:
    set_clock((datetime.fromisoformat(f"2023-{text}Z") - START).total_seconds())


def local_dues(shop: Shop) -> list[str]:
    return [f"{run.due:%m-%d %R}" for run in shop.runs]


@each_schedule
@each_policy
@each_change
@virtual_time
async def test_run_moves_to_its_time_under_the_new_rules(
    schedule: MakeSchedule, days: list[str], missed: str, before: ZoneInfo, after: ZoneInfo
) -> None:
    set_date("04-30T12:00")
    shop = Shop(ttl=DAY)
    await shop.run_for(60, schedule=schedule(before), missed=missed)
    await shop.run_for(3 * DAY, schedule=schedule(after), missed=missed, misfire_grace=60)
    assert local_dues(shop) == [f"{day} 03:00" for day in days]
    assert set(shop.outcomes) == {"succeeded"}


@each_policy
@each_change
@virtual_time
async def test_deploy_between_the_old_and_the_new_time_neither_repeats_nor_skips_the_run(
    missed: str, before: ZoneInfo, after: ZoneInfo
) -> None:
    set_date("04-30T07:30")
    shop = Shop(ttl=DAY)
    await shop.run_for(DAY + 3600, schedule=daily(before), missed=missed)
    await shop.run_for(DAY + 3600, schedule=daily(after), missed=missed)
    assert local_dues(shop) == ["04-30 03:00", "05-01 03:00", "05-02 03:00"]


@each_schedule
@each_policy
@pytest.mark.parametrize("zones", [(OLD, NEW), (NEW, OLD)], ids=["old first", "new first"])
@pytest.mark.parametrize("ttl", [3000, 7200], ids=["backup takes over", "backup waits"])
@virtual_time
async def test_instances_with_both_rules_execute_each_run_once(
    schedule: MakeSchedule, days: list[str], missed: str, zones: tuple[ZoneInfo, ...], ttl: float
) -> None:
    set_date("04-30T12:00")
    shop = Shop(ttl=ttl)
    async with AsyncExitStack() as stack:
        for zone in zones:
            await stack.enter_async_context(shop.instance(schedule=schedule(zone), missed=missed).running())
            await asyncio.sleep(60)
        await asyncio.sleep(3 * DAY)
    assert local_dues(shop) == [f"{day} 03:00" for day in days]


@each_change
@virtual_time
async def test_runs_that_are_close_together_both_move(before: ZoneInfo, after: ZoneInfo) -> None:
    set_date("04-30T12:00")
    shop = Shop(ttl=DAY)
    await shop.run_for(60, schedule=Cron("0 3,5 * * *", before))
    await shop.run_for(DAY, schedule=Cron("0 3,5 * * *", after))
    assert local_dues(shop) == ["05-01 03:00", "05-01 05:00"]


@virtual_time
async def test_status_shows_the_new_time_after_a_deploy() -> None:
    set_date("04-30T12:00")
    shop = Shop()
    for zone, hour in (OLD, 8), (NEW, 9):
        await shop.run_for(60, schedule=daily(zone))
        status = await Scheduler(shop.store, "shop").status()
        assert status["work"].next_run == datetime(2023, 5, 1, hour, tzinfo=UTC)
