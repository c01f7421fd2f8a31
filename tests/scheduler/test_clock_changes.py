"""`Cron` around changes of the clock. The dates are in the past, so that new rules for a zone can't affect them."""

from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from aioelect import ConfigurationError, Cron

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)

ZONES = [
    # The clocks change at midnight.
    *("America/Santiago", "America/Havana", "Africa/Cairo", "Asia/Beirut", "Atlantic/Azores"),
    # They change by half an hour, at a quarter to the hour, or by two hours.
    *("Australia/Lord_Howe", "Pacific/Chatham", "Antarctica/Troll"),
    *("Europe/Berlin", "Europe/Dublin", "America/New_York"),
]

Matches = Callable[[datetime], bool]

WILDCARDS: dict[str, Matches] = {
    "*/15 * * * *": lambda time: time.minute % 15 == 0,
    "*/15 0 * * *": lambda time: time.minute % 15 == 0 and time.hour == 0,
    "*/15 3 * * *": lambda time: time.minute % 15 == 0 and time.hour == 3,
    "*/20 2,23 * * *": lambda time: time.minute % 20 == 0 and time.hour in (2, 23),
    "*/15 1-3 * * FRI,SUN": lambda time: time.minute % 15 == 0 and 1 <= time.hour <= 3 and time.isoweekday() in (5, 7),
    "0 */6 * * FRI,SUN": lambda time: time.minute == 0 and time.hour % 6 == 0 and time.isoweekday() in (5, 7),
    "50 * * * *": lambda time: time.minute == 50,
}
FIXED_TIMES: dict[str, Matches] = {
    "0 0 * * *": lambda time: time.minute == 0 and time.hour == 0,
    "15,50 0-3,23 * * *": lambda time: time.minute in (15, 50) and time.hour in (0, 1, 2, 3, 23),
}


def clock_changes(zone: ZoneInfo) -> list[datetime]:
    """Return a time shortly after each change in 2024."""
    hours = [datetime(2024, 1, 1, tzinfo=UTC) + number * HOUR for number in range(365 * 24)]
    return [
        now
        for before, now in pairwise(hours)
        if before.astimezone(zone).utcoffset() != now.astimezone(zone).utcoffset()
    ]


def due_by_walking(minutes: list[datetime], zone: ZoneInfo, matches: Matches, *, is_fixed: bool) -> list[datetime]:
    """Look at the clock every minute. A fixed time is due when the clock first reaches or passes it."""
    due = []
    reached = minutes[0].astimezone(zone).replace(tzinfo=None)
    for minute in minutes:
        shown = minute.astimezone(zone).replace(tzinfo=None)
        passed = [reached + (number + 1) * MINUTE for number in range((shown - reached) // MINUTE)]
        if any(map(matches, passed if is_fixed else [shown])):
            due.append(minute)
        reached = max(reached, shown)
    return due


@pytest.mark.full
@pytest.mark.parametrize("zone", [ZoneInfo(name) for name in ZONES], ids=str)
def test_cron_agrees_with_a_walk_through_the_minutes(zone: ZoneInfo) -> None:
    changes = clock_changes(zone)
    assert len(changes) == 2
    for change in changes:
        minutes = [change - DAY + number * MINUTE for number in range(2 * 24 * 60)]
        for expression, matches in (WILDCARDS | FIXED_TIMES).items():
            due = due_by_walking(minutes, zone, matches, is_fixed=expression in FIXED_TIMES)
            cron, with_seconds = Cron(expression, zone), Cron(f"0 {expression}", zone)
            for start in [minute for minute in minutes[::25] if minute < due[-1]]:
                expected = due[bisect_right(due, start)]
                assert cron.after(start) == with_seconds.after(start.astimezone(zone)) == expected, (expression, start)


@pytest.mark.parametrize(
    ("expression", "zone", "start", "expected"),
    [
        ("*/15 1 * * SUN", "America/Santiago", "2024-09-07T12:00-04:00", "2024-09-08T01:00-03:00"),
        ("0 */6 * * SUN", "America/Santiago", "2024-09-07T12:00-04:00", "2024-09-08T06:00-03:00"),
        ("*/15 1-3 * * FRI", "Africa/Cairo", "2024-04-25T12:00+02:00", "2024-04-26T01:00+03:00"),
        ("*/15 3 * * *", "Pacific/Chatham", "2024-04-07T03:35+13:45", "2024-04-07T03:00+12:45"),
        ("*/15 3 * * *", "Pacific/Chatham", "2024-04-07T02:50+12:45", "2024-04-07T03:00+12:45"),
    ],
)
def test_wildcard_finds_the_first_match_after_a_change(expression: str, zone: str, start: str, expected: str) -> None:
    assert Cron(expression, ZoneInfo(zone)).after(datetime.fromisoformat(start)) == datetime.fromisoformat(expected)


class SkipsTwoOClock(tzinfo):
    """A zone whose clock never shows a time from 02:00 to 02:59."""

    def utcoffset(self, time: datetime | None) -> timedelta:
        return timedelta()

    def dst(self, time: datetime | None) -> None:
        return None

    def tzname(self, time: datetime | None) -> None:
        return None

    def fromutc(self, time: datetime) -> datetime:
        return time + HOUR if time.hour == 2 else time


def test_expression_whose_matches_are_all_skipped_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="within 50 years"):
        Cron("*/15 2 1 3 *", SkipsTwoOClock())
