"""Wait for a condition, never for a length of time.

A test that sleeps and hopes is slow on a fast machine and red on a slow one. These helpers poll often, return as soon
as the condition holds, and fail with what was last seen.
"""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, overload

T = TypeVar("T")

POLL = 0.002, 0.05
"""Seconds between two looks, at first and at most: short beside what was waited, and no burden on a busy machine."""


@overload
async def eventually(predicate: Callable[[], Awaitable[T | None]], timeout: float = 5.0) -> T: ...
@overload
async def eventually(predicate: Callable[[], T | None], timeout: float = 5.0) -> T: ...
async def eventually(predicate: Callable[[], Any], timeout: float = 5.0) -> Any:
    """Return the first truthy result of `predicate` (plain or async); AssertionError after `timeout` seconds."""
    began = time.monotonic()
    while True:
        result = predicate()
        value = await result if inspect.isawaitable(result) else result
        if value:
            return value
        await asyncio.sleep(_pause(began, timeout, predicate, value))


def eventually_sync(predicate: Callable[[], T | None], timeout: float = 5.0) -> T:
    """Do the same without an event loop, for fixtures and for tests that block theirs."""
    began = time.monotonic()
    while True:
        value = predicate()
        if value:
            return value
        time.sleep(_pause(began, timeout, predicate, value))


def _pause(began: float, timeout: float, predicate: Callable[[], object], last: object) -> float:
    """Until the next look; AssertionError if the time is up."""
    waited = time.monotonic() - began
    if waited >= timeout:
        raise AssertionError(_failure(predicate, timeout, last))
    return min(max(POLL[0], waited / 50), POLL[1])


def _failure(predicate: Callable[[], object], timeout: float, last: object) -> str:
    """Quote the condition's source: a lambda's name says nothing."""
    try:
        text = inspect.getsource(predicate).strip()
    except (OSError, TypeError):
        text = repr(predicate)
    return f"not true within {timeout} s (last seen: {last!r}): {text}"
