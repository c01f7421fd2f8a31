"""The clocks. Call them as `clock.now()`, so that virtual time can replace them."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

# `time.monotonic()` stands still while the machine is suspended, but the store's clock doesn't.
_SUSPEND_AWARE = getattr(time, "CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)

# The last one counts.
_monotonic: list[Callable[[], float]] = [
    time.monotonic if _SUSPEND_AWARE is None else partial(time.clock_gettime, _SUSPEND_AWARE)
]
_wall: list[Callable[[], float]] = []


def now() -> float:
    """Return seconds since an arbitrary instant, for deadlines."""
    return _monotonic[-1]()


def wall() -> float:
    """Return seconds since 1970, for schedules and reports. Safety never rests on it."""
    return _wall[-1]() if _wall else time.time()


@contextmanager
def replaced(now: Callable[[], float], wall: Callable[[], float]) -> Iterator[None]:
    """Use other clocks in the whole process, for a test."""
    _monotonic.append(now)
    _wall.append(wall)
    try:
        yield
    finally:
        _monotonic.pop()
        _wall.pop()
