"""Locks acquired and released per second. The libraries take turns, so that noise affects them equally."""

import asyncio
import math
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import redis

from benchmarks import charts
from benchmarks.harness import Rows, in_fresh_process, in_processes, ms, percentile, relay
from benchmarks.libraries import (
    BLOCKING_LIBRARIES,
    CLOSEST,
    FILE_LIBRARIES,
    HOST,
    LIBRARIES,
    MYSQL_LIBRARIES,
    POSTGRES_LIBRARIES,
    TTL,
    Connected,
    connect,
)
from support.mysql import Mysql
from support.postgres import Postgres
from support.servers import Server


class _Plan(NamedTuple):
    rounds: int
    warm_up: float  # the seconds before each round
    seconds: float


class _Load(NamedTuple):
    processes: int
    tasks: int  # in each process
    one_name: bool


class _Slice(NamedTuple):
    rate: float
    waits: list[float]


_Measure = Callable[[_Plan], _Slice]  # runs one round of one library

_FULL = _Plan(5, 0.4, 0.8)
_QUICK = _Plan(1, 0.0, 0.1)
_ONE_TASK = _Load(1, 1, one_name=False)


def alone(quick: bool) -> Rows:
    """One task.

    A single task repeatedly acquires and releases an uncontended lock.
    """
    return _on_redis(_ONE_TASK, quick)


def crowd(quick: bool) -> Rows:
    """1,000 tasks and names.

    Each task repeatedly acquires and releases its own lock.
    """
    return _on_redis(_Load(1, 100 if quick else 1000, one_name=False), quick)


def tasks(quick: bool) -> Rows:
    """20 tasks, one name.

    The tasks compete for one lock, and hold it for 1 ms at a time.
    """
    return _on_redis(_Load(1, 2 if quick else 20, one_name=True), quick)


def processes(quick: bool) -> Rows:
    """4 processes, one name.

    Each process has 5 tasks, which compete for one lock and hold it for 1 ms at a time.
    """
    return _on_redis(_Load(2, 1, one_name=True) if quick else _Load(4, 5, one_name=True), quick)


def blocking(quick: bool) -> Rows:
    """Synchronous code.

    A single thread repeatedly acquires and releases an uncontended lock in a `with` statement. `aioelect.blocking`
    passes each request to a background thread, which also renews the lock. redis-py's synchronous Lock does neither.
    """
    yield _header("redis-py")
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port in ("1 ms away", far_port), ("loopback", server.port):
            measures = {library: partial(_measure_blocking, library, port) for library in BLOCKING_LIBRARIES}
            yield from _compare(place, measures, "redis-py", quick)


def sqlite(quick: bool) -> Rows:
    """SQLite.

    A single task repeatedly acquires and releases an uncontended lock. filelock's `AsyncFileLock` uses a lock of the
    operating system, which has no ttl and no fencing token.
    """
    yield _header("filelock")
    with TemporaryDirectory() as folder:
        measures = {
            library: partial(_measure, partial(open_, Path(folder)), _ONE_TASK)
            for library, open_ in FILE_LIBRARIES.items()
        }
        yield from _compare("a local file", measures, "filelock", quick)


def postgres(quick: bool) -> Rows:
    """PostgreSQL.

    Each task repeatedly acquires and releases its own lock. The lease table is one INSERT and one DELETE through an
    asyncpg pool of ten connections, without timeouts, renewal or tokens. The server has `fsync` on.
    """
    with Postgres(fsync="on") as server:
        yield from _on_database(server, POSTGRES_LIBRARIES, quick)


def mysql(quick: bool) -> Rows:
    """MySQL.

    Each task repeatedly acquires and releases its own lock. The lease table is one INSERT and one DELETE through an
    asyncmy pool of ten connections. The server flushes its redo log and its binary log at each commit.
    """
    with Mysql("mysql-8.0", innodb_flush_method="fsync", innodb_flush_log_at_trx_commit=1, sync_binlog=1) as server:
        yield from _on_database(server, MYSQL_LIBRARIES, quick)


def waits(quick: bool) -> Rows:
    """Waiting times under contention.

    4 processes with 5 tasks each compete for one lock in five rounds of 2 s, and hold it for 1 ms at a time. The server
    is 1 ms away. A wait lasts from the request to the start of the block. Waits that are in progress at the end of a
    round are completed and included.
    """
    load = _Load(2, 1, one_name=True) if quick else _Load(4, 5, one_name=True)
    with Server() as server, relay(server.port, 0.001) as port:
        measures = {name: partial(_measure, partial(connect, name, port, load.tasks), load) for name in LIBRARIES}
        slices = _take_turns(measures, _QUICK if quick else _FULL._replace(seconds=2.0))
    times = {library: [wait for one in own for wait in one.waits] for library, own in slices.items()}
    yield "library", "locks", "median", "p90", "p99", "longest"
    for library, own in times.items():
        yield library, f"{len(own):,}", *(ms(percentile(own, percent)) for percent in (50, 90, 99, 100))
    yield in_fresh_process(partial(charts.waits, times))


def _on_redis(load: _Load, quick: bool) -> Rows:
    yield _header("redis-py")
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port, names in ("1 ms away", far_port, [*LIBRARIES]), ("loopback", server.port, CLOSEST):
            measures = {name: partial(_measure, partial(connect, name, port, load.tasks), load) for name in names}
            yield from _compare(place, measures, "redis-py", quick)


def _on_database(server: Postgres | Mysql, libraries: Mapping[str, Callable[[str], Connected]], quick: bool) -> Rows:
    yield "tasks", *_header("lease table")
    with relay(server.port, 0.001) as far_port:
        for count, (place, port) in product((1, 100), [("1 ms away", far_port), ("loopback", server.port)]):
            url, load = server.url.replace(str(server.port), str(port)), _Load(1, count, one_name=False)
            measures = {name: partial(_measure, partial(open_, url), load) for name, open_ in libraries.items()}
            for row in _compare(place, measures, "lease table", quick):
                yield str(count), *row


def _header(baseline: str) -> tuple[str, ...]:
    return "server", "library", "locks/s", "slowest and fastest round", f"relative to {baseline}", "longest wait"


def _compare(place: str, measures: Mapping[str, _Measure], baseline: str, quick: bool) -> Iterator[tuple[str, ...]]:
    slices = _take_turns(measures, _QUICK if quick else _FULL)
    for library, own in slices.items():
        ratio = median(a.rate / max(b.rate, 1) for a, b in zip(own, slices[baseline], strict=True))
        longest_wait = max(wait for one in own for wait in one.waits)
        rates = [one.rate for one in own]
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        yield place, library, f"{median(rates):,.0f}", spread, f"{ratio:.2f}", ms(longest_wait)


def _take_turns(measures: Mapping[str, _Measure], plan: _Plan) -> dict[str, list[_Slice]]:
    slices: dict[str, list[_Slice]] = {library: [] for library in measures}
    for library in [*measures] * plan.rounds:
        slices[library].append(measures[library](plan))
    return slices


def _measure(library: Callable[[], Connected], load: _Load, plan: _Plan) -> _Slice:
    run = partial(_run_slice, library, load, time.monotonic() + plan.warm_up, plan.seconds)
    parts = in_processes(*[run] * load.processes)
    return _Slice(sum(part.rate for part in parts), [wait for part in parts for wait in part.waits])


def _measure_blocking(library: str, port: int, plan: _Plan) -> _Slice:
    return in_fresh_process(partial(_run_blocking_slice, library, port, plan))


def _run_blocking_slice(library: str, port: int, plan: _Plan) -> _Slice:
    def repeat(seconds: float) -> _Slice:
        began, times = time.monotonic(), list[float]()
        while (asked_at := time.monotonic()) < began + seconds or not times:
            with BLOCKING_LIBRARIES[library](client):
                times.append(time.monotonic() - asked_at)
        return _Slice(len(times) / (asked_at - began), times)

    with redis.Redis(host=HOST, port=port) as client:
        repeat(plan.warm_up)
        return repeat(plan.seconds)


async def _run_slice(library: Callable[[], Connected], load: _Load, begin: float, seconds: float) -> _Slice:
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

    async with library() as lock:
        await asyncio.gather(*(repeat("hot" if load.one_name else f"name:{n}") for n in range(load.tasks)))
    return _Slice(count / seconds, times)
