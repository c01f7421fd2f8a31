"""The load on Redis when many instances wait for the same lock."""

import asyncio
import random
import socket
import time
from collections.abc import Iterator
from ctypes import c_int
from functools import partial
from multiprocessing.sharedctypes import RawValue
from typing import NamedTuple

from benchmarks import charts
from benchmarks.harness import Rows, in_background, in_fresh_process
from benchmarks.libraries import HOST, TTL, connect
from support.servers import Server

_LIBRARIES = "aioelect", "redis-py"
_HOLD = 0.05
_START_INTERVAL = 0.003


class _Plan(NamedTuple):
    sizes: list[int]
    warm_up: int  # in handovers
    handovers: int


class _Cost(NamedTuple):
    rate: float
    requests: float
    script_commands: float


_FULL = _Plan([3, 30, 100, 300], warm_up=80, handovers=200)
_QUICK = _Plan([3, 10], warm_up=1, handovers=3)


def waiters(quick: bool) -> Rows:
    """Many instances, one name.

    Each instance has its own client and connections, and holds the lock for 50 ms, so the lock changes hands up to 20
    times per second. An instance asks for the lock again shortly after another one has acquired it. The server's
    `MONITOR` command reports the requests of all instances, and the commands that their scripts run. Both are averaged
    over 200 handovers. redis-py's waiters poll every 0.1 s, so its lock is often unused if there are only a few.
    """
    plan = _QUICK if quick else _FULL
    requests: dict[str, list[float]] = {library: [] for library in _LIBRARIES}
    commands: dict[str, list[float]] = {library: [] for library in _LIBRARIES}
    yield "instances", "library", "handovers/s", "requests per handover", "commands in scripts per handover"
    for size in plan.sizes:
        for library in _LIBRARIES:
            cost = _measure(library, size, plan)
            requests[library].append(cost.requests)
            commands[library].append(cost.script_commands)
            yield str(size), library, *(f"{figure:,.1f}" for figure in cost)
    yield in_fresh_process(partial(charts.waiters, plan.sizes, requests, commands))


def _measure(library: str, size: int, plan: _Plan) -> _Cost:
    handovers = RawValue(c_int)
    with (
        Server() as server,
        in_background(partial(_compete, library, server.port, size, handovers)),
        socket.create_connection((HOST, server.port), timeout=30) as monitor,
        monitor.makefile("rb") as lines,
    ):
        monitor.sendall(b"MONITOR\r\n")  # redis-py's parser for these lines could fall behind the server
        _count_until(lines, handovers, plan.warm_up)
        began = time.monotonic()
        requests, script_commands = _count_until(lines, handovers, handovers.value + plan.handovers)
        seconds = time.monotonic() - began
    return _Cost(plan.handovers / seconds, requests / plan.handovers, script_commands / plan.handovers)


def _count_until(lines: Iterator[bytes], handovers: c_int, target: int) -> tuple[int, int]:
    """Count the requests and the commands in scripts that `MONITOR` reports, until `handovers` reaches the target."""
    requests = 0
    script_commands = 0
    while handovers.value < target:
        if b" lua] " in next(lines):
            script_commands += 1
        else:
            requests += 1
    return requests, script_commands


async def _compete(library: str, port: int, size: int, handovers: c_int) -> None:
    acquired = asyncio.Condition()

    async def wait_for_successor(turn: int) -> None:
        async with acquired:
            await acquired.wait_for(lambda: handovers.value > turn)

    async def instance() -> None:
        async with connect(library, port) as lock:
            while True:
                async with lock("hot", TTL):
                    handovers.value += 1
                    turn = handovers.value
                    async with acquired:
                        acquired.notify_all()
                    await asyncio.sleep(_HOLD)
                await wait_for_successor(turn)  # with a lock that polls, the same instance would acquire it again
                await asyncio.sleep(random.uniform(0, _HOLD))  # otherwise the instances would come to poll in step

    async with asyncio.TaskGroup() as group:
        for _ in range(size):
            group.create_task(instance())
            await asyncio.sleep(_START_INTERVAL)
