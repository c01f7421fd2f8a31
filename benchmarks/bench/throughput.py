"""Locks acquired and released per second. The libraries take turns, so that noise affects them equally."""

import asyncio
import math
import time
from functools import partial
from statistics import median
from typing import NamedTuple

from bench import charts
from bench.harness import Rows, in_fresh_process, in_processes, ms, percentile, relay
from bench.libraries import LIBRARIES, TTL, connect
from support.servers import Server


class _Load(NamedTuple):
    processes: int
    tasks: int  # in each process
    one_name: bool


class _Slice(NamedTuple):
    rate: float
    waits: list[float]


def alone(quick: bool) -> Rows:
    """One task.

    A single task repeatedly acquires and releases an uncontended lock. Target: 0.95 times the throughput of redis-py,
    with the server 1 ms away.
    """
    return _compare(_Load(1, 1, one_name=False), quick)


def crowd(quick: bool) -> Rows:
    """1,000 tasks and names.

    Each task repeatedly acquires and releases its own lock. Target: 1.5 times the throughput of redis-py, with the
    server 1 ms away.
    """
    return _compare(_Load(1, 100 if quick else 1000, one_name=False), quick)


def tasks(quick: bool) -> Rows:
    """20 tasks, one name.

    The tasks compete for one lock, and hold it for 1 ms at a time. Target: 1.4 times the throughput of redis-py, with
    the server 1 ms away.
    """
    return _compare(_Load(1, 2 if quick else 20, one_name=True), quick)


def processes(quick: bool) -> Rows:
    """4 processes, one name.

    Each process has 5 tasks, which compete for one lock and hold it for 1 ms at a time. Target: 1.15 times the
    throughput of redis-py with the server 1 ms away, and no wait longer than 200 ms.
    """
    return _compare(_Load(2, 1, one_name=True) if quick else _Load(4, 5, one_name=True), quick)


def waits(quick: bool) -> Rows:
    """Waiting times under contention.

    4 processes with 5 tasks each compete for one lock for 3 s, and hold it for 1 ms at a time. The server is 1 ms away.
    A wait lasts from the request to the start of the block. Waits that are in progress after 3 s are completed and
    included.
    """
    load, warm_up, seconds = (_Load(2, 1, one_name=True), 0.0, 0.1) if quick else (_Load(4, 5, one_name=True), 0.5, 3.0)
    with Server() as server, relay(server.port, 0.001) as port:
        times = {library: _measure(library, port, load, warm_up, seconds).waits for library in LIBRARIES}
    yield "library", "locks", "median", "p90", "p99", "longest"
    for library, own in times.items():
        yield library, f"{len(own):,}", *(ms(percentile(own, percent)) for percent in (50, 90, 99, 100))
    yield in_fresh_process(partial(charts.waits, times))


def _compare(load: _Load, quick: bool) -> Rows:
    rounds, warm_up, seconds = (1, 0.0, 0.1) if quick else (3, 0.4, 0.8)
    yield "server", "library", "locks/s", "relative to redis-py", "longest wait"
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port, repeats in ("1 ms away", far_port, rounds), ("loopback", server.port, 1):
            slices: dict[str, list[_Slice]] = {library: [] for library in LIBRARIES}
            for library in [*LIBRARIES] * repeats:
                slices[library].append(_measure(library, port, load, warm_up, seconds))
            for library, own in slices.items():
                ratio = median(a.rate / max(b.rate, 1) for a, b in zip(own, slices["redis-py"], strict=True))
                longest_wait = max(wait for one in own for wait in one.waits)
                yield place, library, f"{median(one.rate for one in own):,.0f}", f"{ratio:.2f}", ms(longest_wait)


def _measure(library: str, port: int, load: _Load, warm_up: float, seconds: float) -> _Slice:
    run = partial(_run_slice, library, port, load, time.monotonic() + warm_up, seconds)
    parts = in_processes(*[run] * load.processes)
    return _Slice(sum(part.rate for part in parts), [wait for part in parts for wait in part.waits])


async def _run_slice(library: str, port: int, load: _Load, begin: float, seconds: float) -> _Slice:
    count, end = 0.0, begin + seconds
    times: list[float] = []

    async def repeat(name: str) -> None:
        nonlocal count
        done_at = -math.inf  # each task acquires at least once, even if a busy machine starts it late
        while done_at < end:
            asked_at = time.monotonic()
            async with lock(name, TTL):
                if (now := time.monotonic()) >= begin:
                    times.append(now - asked_at)
                if load.one_name:
                    await asyncio.sleep(0.001)
            # Count the fraction of this cycle that falls within the measured period. 1,000 tasks advance in lockstep,
            # so counting only whole cycles would round the result to thousands.
            done_at = time.monotonic()
            count += max(0.0, min(done_at, end) - max(asked_at, begin)) / (done_at - asked_at)

    async with connect(library, port, load.tasks) as lock:
        await asyncio.gather(*(repeat("hot" if load.one_name else f"name:{n}") for n in range(load.tasks)))
    return _Slice(count / seconds, times)
