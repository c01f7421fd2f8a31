"""How soon a waiting process gets a lock. All processes read the same monotonic clock."""

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from multiprocessing.connection import Connection, Pipe
from statistics import median

from bench.harness import Rows, in_background, in_processes, ms, relay
from bench.libraries import LIBRARIES, TTL, Connected, connect
from support.servers import Server

Connect = Callable[[], Connected]


def hand_over(quick: bool) -> Rows:
    """Hand-over after a release.

    From the end of one process's block to the start of another's, 20 times. Aim: under 0.1 of redis-py's time.
    """
    yield "server", "library", "median", "longest", "of redis-py's time"
    with Server() as server, relay(server.port, 0.001) as far_port:
        for place, port in ("1 ms away", far_port), ("loopback", server.port):
            times = {name: time_hand_overs(partial(connect, name, port), 1 if quick else 20) for name in LIBRARIES}
            for library, own in times.items():
                yield place, library, ms(median(own)), ms(max(own)), f"{median(own) / median(times['redis-py']):.2f}"


def time_hand_overs(library: Connect, count: int, *, hold: float = 0.05) -> list[float]:
    """Return the seconds that each hand-over takes, after the waiter has waited for at least `hold`."""
    here, there = Pipe()
    left, entered = in_processes(partial(_give, library, here, count, hold), partial(_take, library, there, count))
    return [b - a for a, b in zip(left, entered, strict=True)]


async def _give(library: Connect, other: Connection, count: int, hold: float) -> list[float]:
    times = []
    async with library() as lock:
        for n in range(count):
            async with lock("baton", TTL):
                other.send("held")
                await asyncio.sleep(hold + 0.1 * (n + 0.5) / count)  # spread evenly over the rivals' poll interval
                times.append(time.monotonic())
            await asyncio.to_thread(_hear, other)
    return times


async def _take(library: Connect, other: Connection, count: int) -> list[float]:
    times = []
    async with library() as lock:
        for _ in range(count):
            await asyncio.to_thread(_hear, other)
            async with lock("baton", TTL):
                times.append(time.monotonic())
            other.send("released")
    return times


def _hear(other: Connection) -> None:
    if not other.poll(60):
        raise TimeoutError("the other process has failed")
    other.recv()


def take_over(quick: bool) -> Rows:
    """Take-over after a crash.

    A process with 20 locks (ttl 2 s) is killed. From the expiry of each in the server to the start of a waiter's block.
    """
    count, ttl = (1, 1) if quick else (20, 2)
    names = [f"crash-{n:02}" for n in range(count)]
    yield "library", "median", "longest"
    for name in LIBRARIES:
        with Server() as server:
            library, (here, there) = partial(connect, name, server.port), Pipe()
            with in_background(partial(_hold, library, names, ttl, there)):
                _hear(here)
            expiries = {name: _expires_at(server, name) for name in names}
            [delays] = in_processes(partial(_inherit, library, expiries, ttl))
        yield name, ms(median(delays)), ms(max(delays))


def _expires_at(server: Server, name: str) -> float:
    """Of a name's keys, the lock is the first to expire."""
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
