"""How soon a waiting process acquires a lock. All processes read the same monotonic clock."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from multiprocessing.connection import Connection, Pipe
from statistics import median

from benchmarks.harness import Rows, in_background, in_processes, ms, relay
from benchmarks.libraries import LIBRARIES, TTL, Connected, connect
from support.servers import Server

Connect = Callable[[], Connected]


def hand_over(quick: bool) -> Rows:
    """Handover after a release.

    The time from the end of one process's block to the start of another process's block, measured 20 times.
    """
    yield "server", "library", "median", "longest", "relative to redis-py"
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port in ("1 ms away", far_port), ("loopback", server.port):
            times = {name: time_hand_overs(partial(connect, name, port), 1 if quick else 20) for name in LIBRARIES}
            for library, own in times.items():
                yield place, library, ms(median(own)), ms(max(own)), f"{median(own) / median(times['redis-py']):.2f}"


def time_hand_overs(library: Connect, count: int, *, hold: float = 0.05) -> list[float]:
    """Return the seconds that each handover takes, after the waiter has waited for at least `hold`."""
    here, there = Pipe()
    left, entered = in_processes(partial(_give, library, here, count, hold), partial(_take, library, there, count))
    return [b - a for a, b in zip(left, entered, strict=True)]


async def _give(library: Connect, other: Connection, count: int, hold: float) -> list[float]:
    times = []
    async with library() as lock:
        for n in range(count):
            async with lock("baton", TTL):
                other.send("held")
                await asyncio.sleep(hold + 0.1 * (n + 0.5) / count)  # spread evenly over the polling interval
                times.append(time.monotonic())
            await asyncio.to_thread(_receive, other)
    return times


async def _take(library: Connect, other: Connection, count: int) -> list[float]:
    times = []
    async with library() as lock:
        for _ in range(count):
            await asyncio.to_thread(_receive, other)
            async with lock("baton", TTL):
                times.append(time.monotonic())
            other.send("released")
    return times


def _receive(other: Connection) -> None:
    if not other.poll(60):
        raise TimeoutError("the other process has failed")
    other.recv()


def take_over(quick: bool) -> Rows:
    """Takeover after a crash.

    A process that holds 20 locks with a ttl of 2 s is killed. The table shows the time from the expiry of each lock on
    the server to the start of a waiter's block.
    """
    count, ttl = (1, 1) if quick else (20, 2)
    names = [f"crash-{n:02}" for n in range(count)]
    yield "library", "median", "longest"
    for name in LIBRARIES:
        with Server() as server:
            library, (here, there) = partial(connect, name, server.port), Pipe()
            with in_background(partial(_hold, library, names, ttl, there)):
                _receive(here)
            expiries = {name: _expires_at(server, name) for name in names}
            [delays] = in_processes(partial(_inherit, library, expiries, ttl))
        yield name, ms(median(delays)), ms(max(delays))


def _expires_at(server: Server, name: str) -> float:
    """Return when a lock expires. Among the keys that contain its name, the lock's own key expires first."""
    ttls = [(server.call("PTTL", key), time.monotonic()) for key in server.call("KEYS", f"*{name}*")]
    return min((now + int(left) / 1000 for left, now in ttls if left >= 0), default=time.monotonic())


async def _hold(library: Connect, names: list[str], ttl: int, parent: Connection) -> None:
    async with library() as lock, AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(lock(name, ttl))
            await asyncio.sleep(0.01)  # so that they expire one by one
        parent.send("held")
        await asyncio.Event().wait()


async def _inherit(library: Connect, expiries: dict[str, float], ttl: int) -> list[float]:
    async def wait(name: str) -> float:
        await asyncio.sleep(random.uniform(0, ttl / 2))
        async with lock(name, ttl):
            entered_at = time.monotonic()
        return entered_at - expiries[name]

    async with library() as lock:
        return await asyncio.gather(*map(wait, expiries))
