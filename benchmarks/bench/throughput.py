"""Locks taken and released each second. The libraries take turns, so that noise affects them alike."""

import asyncio
import time
from functools import partial
from statistics import median
from typing import NamedTuple

from bench.harness import Rows, in_processes, ms, relay
from bench.libraries import LIBRARIES, TTL, connect
from support.servers import Server


class _Load(NamedTuple):
    processes: int
    tasks: int  # in each process
    one_name: bool


class _Slice(NamedTuple):
    rate: float
    longest_wait: float


def alone(quick: bool) -> Rows:
    """One task.

    It takes and releases a free lock, again and again. Aim: 1.0 times redis-py, 1 ms away.
    """
    return _compare(_Load(1, 1, one_name=False), quick)


def crowd(quick: bool) -> Rows:
    """1,000 tasks and names.

    Each task has a lock of its own. Aim: 3 times redis-py, 1 ms away.
    """
    return _compare(_Load(1, 100 if quick else 1000, one_name=False), quick)


def tasks(quick: bool) -> Rows:
    """20 tasks, one name.

    Each holds the lock for 1 ms. Aim: 1.5 times redis-py, 1 ms away.
    """
    return _compare(_Load(1, 2 if quick else 20, one_name=True), quick)


def processes(quick: bool) -> Rows:
    """4 processes, one name.

    Each has 5 tasks that hold the lock for 1 ms. Aim: 1.2 times redis-py, 1 ms away, ahead of every rival, and with no
    wait over 200 ms.
    """
    return _compare(_Load(2, 1, one_name=True) if quick else _Load(4, 5, one_name=True), quick)


def _compare(load: _Load, quick: bool) -> Rows:
    rounds, warm_up, seconds = (1, 0.0, 0.1) if quick else (3, 0.5, 1.0)
    yield "server", "library", "locks/s", "times redis-py", "longest wait"
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port in ("1 ms away", far_port), ("loopback", server.port):
            slices: dict[str, list[_Slice]] = {library: [] for library in LIBRARIES}
            for library in [*LIBRARIES] * rounds:
                run = partial(_run_slice, library, port, load, time.monotonic() + warm_up, seconds)
                rates, waits = zip(*in_processes(*[run] * load.processes), strict=True)
                slices[library].append(_Slice(sum(rates), max(waits)))
            for library, own in slices.items():
                ratio = median(a.rate / max(b.rate, 1) for a, b in zip(own, slices["redis-py"], strict=True))
                rates, waits = zip(*own, strict=True)
                yield place, library, f"{median(rates):,.0f}", f"{ratio:.2f}", ms(max(waits))


async def _run_slice(library: str, port: int, load: _Load, begin: float, seconds: float) -> _Slice:
    count, longest_wait, end = 0.0, 0.0, begin + seconds

    async def repeat(name: str) -> None:
        nonlocal count, longest_wait
        while (asked_at := time.monotonic()) < end:
            async with lock(name, TTL):
                if (now := time.monotonic()) >= begin:
                    longest_wait = max(longest_wait, now - asked_at)
                if load.one_name:
                    await asyncio.sleep(0.001)
            # Count the part that lies in the slice: 1,000 tasks move in step, so whole locks come in thousands.
            done_at = time.monotonic()
            count += max(0.0, min(done_at, end) - max(asked_at, begin)) / (done_at - asked_at)

    async with connect(library, port, load.tasks) as lock:
        await asyncio.gather(*(repeat("hot" if load.one_name else f"name:{n}") for n in range(load.tasks)))
    return _Slice(count / seconds, longest_wait)
