"""Helpers that wait for a condition instead of sleeping for a fixed time.

A fixed sleep wastes time on a fast machine, and makes the test fail on a slow one. These helpers poll frequently,
return as soon as the condition is true, and report the last observed value on a timeout.
"""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, overload

T = TypeVar("T")

POLL = 0.002, 0.05
"""The minimum and maximum polling interval, in seconds. The interval grows with the time already waited."""


@overload
async def eventually(predicate: Callable[[], Awaitable[T | None]], timeout: float = 5.0) -> T: ...
@overload
async def eventually(predicate: Callable[[], T | None], timeout: float = 5.0) -> T: ...
async def eventually(predicate: Callable[[], Any], timeout: float = 5.0) -> Any:
    """Return the first truthy result of `predicate` (sync or async). Raise AssertionError after `timeout` seconds."""
    began = time.monotonic()
    while True:
        result = predicate()
        value = await result if inspect.isawaitable(result) else result
        if value:
            return value
        await asyncio.sleep(_pause(began, timeout, predicate, value))


def eventually_sync(predicate: Callable[[], T | None], timeout: float = 5.0) -> T:
    """The synchronous version of `eventually()`."""
    began = time.monotonic()
    while True:
        value = predicate()
        if value:
            return value
        time.sleep(_pause(began, timeout, predicate, value))


def _pause(began: float, timeout: float, predicate: Callable[[], object], last: object) -> float:
    """Return the delay before the next poll, or raise AssertionError if the timeout has passed."""
    waited = time.monotonic() - began
    if waited >= timeout:
        raise AssertionError(_failure(predicate, timeout, last))
    return min(max(POLL[0], waited / 50), POLL[1])


def _failure(predicate: Callable[[], object], timeout: float, last: object) -> str:
    """Return the failure message. It quotes the predicate's source code, because a lambda has no useful name."""
    try:
        text = inspect.getsource(predicate).strip()
    except (OSError, TypeError):
        text = repr(predicate)
    return f"not true within {timeout} s (last seen: {last!r}): {text}"
