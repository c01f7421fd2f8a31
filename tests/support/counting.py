"""Counts the work of one acquisition and release. Unlike a timing, a count hardly depends on the machine."""

import asyncio
import inspect
import selectors
import sys
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from statistics import median_low
from types import FrameType
from typing import Any

MakeLock = Callable[[], AbstractAsyncContextManager[object]]

_CYCLES = 51  # the median ignores the cycles that connect, load scripts or coincide with a timer


class _CountingSelector(selectors.DefaultSelector):
    calls = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.calls += 1
        return super().select(timeout)


def count_iterations(make_lock: MakeLock) -> int:
    """Return the iterations of a new event loop that it takes to acquire and release a lock."""
    selector = _CountingSelector()
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
        return runner.run(_increase_per_cycle(make_lock, lambda: selector.calls))


def count_bytecodes(make_lock: MakeLock) -> int:
    """Return the Python bytecodes that it takes to acquire and release a lock, including those of the event loop."""
    count = 0

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal count
        frame.f_trace_opcodes = True
        count += event == "opcode"
        return trace

    if frame := inspect.currentframe():
        frame.f_trace_opcodes = True  # Python 3.12 reports no opcodes unless a frame asks before tracing starts
    sys.settrace(trace)
    try:
        return asyncio.run(_increase_per_cycle(make_lock, lambda: count))
    finally:
        sys.settrace(None)


async def _increase_per_cycle(make_lock: MakeLock, read_counter: Callable[[], int]) -> int:
    increases = []
    for _ in range(_CYCLES):
        before = read_counter()
        async with make_lock():
            pass
        increases.append(read_counter() - before)
    return median_low(increases)
