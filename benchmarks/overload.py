"""What happens when far more locks are requested at once than the process can serve."""

import asyncio
import time
from functools import partial
from typing import NamedTuple

from aioelect import LeaseLost
from benchmarks import charts
from benchmarks.harness import Rows, in_fresh_process, in_processes
from benchmarks.libraries import CLOSEST, TTL, connect
from support.servers import Server


class _Outcome(NamedTuple):
    seconds: float
    failures: int
    kept: bool


def overload(quick: bool) -> Rows:
    """Overload.

    While one lock is held, a burst of tasks starts at the same time. Each task acquires and releases its own lock, with
    a ttl of 15 s. Any exception counts as a failure, for example when a lock expires before its release. By default,
    the other libraries don't renew locks, so their held lock has a ttl that outlasts the burst. Each burst is measured
    once.
    """
    sizes = [100, 500] if quick else [1000, 5000, 20_000, 50_000]
    rates: dict[str, list[float]] = {library: [] for library in CLOSEST}
    failures: dict[str, list[int]] = {library: [] for library in CLOSEST}
    yield "burst", "library", "completed locks/s", "failures", "duration", "held lock"
    for size in sizes:
        for library in CLOSEST:
            with Server() as server:
                [outcome] = in_processes(partial(_burst, library, server.port, size))
            rate = (size - outcome.failures) / outcome.seconds
            rates[library].append(rate)
            failures[library].append(outcome.failures)
            held = ("kept" if outcome.kept else "lost") if library == "aioelect" else "not renewed"
            yield f"{size:,}", library, f"{rate:,.0f}", f"{outcome.failures:,}", f"{outcome.seconds:.1f} s", held
    yield in_fresh_process(partial(charts.overload, sizes, rates, failures))


async def _burst(library: str, port: int, size: int) -> _Outcome:
    entered, done = asyncio.Event(), asyncio.Event()

    async def hold() -> bool:
        try:
            async with lock("held", TTL if library == "aioelect" else 1000):
                entered.set()
                await done.wait()
        except LeaseLost:
            return False
        return True

    async def take(name: str) -> None:
        async with lock(name, TTL):
            pass

    async with connect(library, port, size) as lock:
        await asyncio.gather(*(take(f"warm-up:{n}") for n in range(100)))  # opens the connections
        holder = asyncio.create_task(hold())
        await entered.wait()
        began = time.monotonic()
        errors = await asyncio.gather(*(take(f"name:{n}") for n in range(size)), return_exceptions=True)
        seconds = time.monotonic() - began
        done.set()
        return _Outcome(seconds, size - errors.count(None), await holder)
