"""The cost of acquiring locks, waiting for them and holding them, and how that cost scales."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial

from redis.asyncio import Redis

from aioelect import FencedLock, LeaseLost
from benchmarks.harness import Rows, in_fresh_process, in_processes, resident_bytes
from benchmarks.libraries import HOST, LIBRARIES, TTL, MakeLock, connect
from support.counting import count_bytecodes, count_iterations
from support.servers import Server


def counts(_quick: bool) -> Rows:
    """The work for one lock.

    The table shows the Python bytecodes and the event loop iterations that it takes to create, acquire and release an
    uncontended lock. Unlike timings, these counts hardly depend on the machine, but they differ between Pythons. They
    are not a measure of CPU time, because they leave out all work that is done in C or in the kernel.
    """
    yield "library", "bytecodes", "event loop iterations"
    with Server() as server:
        for library in "aioelect", "redis-py":
            counters = count_bytecodes, count_iterations
            yield library, *(f"{in_fresh_process(partial(_count, one, library, server.port)):,}" for one in counters)


def _count(counter: Callable[[Callable[[], AbstractAsyncContextManager[object]]], int], library: str, port: int) -> int:
    client = Redis(host=HOST, port=port)
    if library == "aioelect":
        return counter(lambda: FencedLock(client, "name", ttl=TTL))
    return counter(lambda: client.lock("name", timeout=TTL))


def idle(quick: bool) -> Rows:
    """An idle waiter.

    The table shows how many commands a waiter sends while another client holds the lock. They are counted for two ttls
    of 5 s each.
    """
    ttl, seconds = (5, 0.5) if quick else (5, 10)
    with ExitStack() as stack:
        ports = {library: stack.enter_context(Server()).port for library in LIBRARIES}
        totals = in_processes(*(partial(_count_commands, name, port, ttl, seconds) for name, port in ports.items()))
    yield "library", "commands per ttl"
    for library, count in zip(LIBRARIES, totals, strict=True):
        yield library, f"{count * ttl / seconds:.1f}"


async def _count_commands(library: str, port: int, ttl: int, seconds: float) -> int:
    async def wait() -> None:
        async with connect(library, port) as lock, lock("idle", ttl):
            pass

    count = 0
    async with Redis(host=HOST, port=port, socket_timeout=None) as redis, connect(library, port) as lock:
        async with lock("idle", ttl if library == "aioelect" else 1000):  # the others don't renew by default
            holder = {client["addr"] for client in await redis.client_list()}
            waiter = asyncio.create_task(wait())
            await asyncio.sleep(0.5)
            with suppress(TimeoutError):
                async with redis.monitor() as monitor, asyncio.timeout(seconds):
                    async for command in monitor.listen():
                        count += command["client_type"] == "tcp" and f"{HOST}:{command['client_port']}" not in holder
        await waiter
    return count


def held(quick: bool) -> Rows:
    """Many held locks.

    One process holds 10,000 locks for 20 s, with a ttl of 15 s. The memory per lock includes the task that holds the
    lock.
    """
    count, seconds = (100, 0.5) if quick else (10_000, 20)
    with Server() as server:
        [(lost, memory, cpu)] = in_processes(partial(_hold, server.port, count, seconds))
    yield "locks", "lost", "memory per lock", "share of a core"
    yield f"{count:,}", str(lost), f"{memory / count / 1024:.1f} KiB", f"{cpu:.1%}"


async def _hold(port: int, count: int, seconds: float) -> tuple[int, int, float]:
    entered, done, lost = asyncio.Semaphore(0), asyncio.Semaphore(0), 0

    async def hold(name: str) -> None:
        nonlocal lost
        try:
            async with lock(name, TTL):
                entered.release()
                await done.acquire()
        except LeaseLost:
            lost += 1

    async with connect("aioelect", port) as lock, asyncio.TaskGroup() as group:
        await _take(lock, "warm-up")
        before = resident_bytes()
        for n in range(count):
            group.create_task(hold(f"name:{n}"))
            await entered.acquire()
        began = time.process_time()
        await asyncio.sleep(seconds)
        cpu, memory = (time.process_time() - began) / seconds, resident_bytes() - before
        for _ in range(count):
            done.release()
            await asyncio.sleep(0)
    return lost, memory, cpu


def growth(quick: bool) -> Rows:
    """Growth.

    All tasks start at the same time, and each task acquires and releases one lock. The table shows the total time
    divided by the number of tasks.
    """
    sizes = [10, 100] if quick else [10, 100, 1000, 10_000]
    yield "library", "names", *(f"{size:,} tasks" for size in sizes)
    with Server() as server:
        for library, one_name in ("aioelect", False), ("redis-py", False), ("aioelect", True):
            crowds = [["hot" if one_name else f"name:{n}" for n in range(size)] for size in sizes]
            times = [in_processes(partial(_time_each, library, server.port, names))[0] for names in crowds]
            yield library, "one shared" if one_name else "one per task", *(f"{1e6 * each:,.0f} µs" for each in times)


async def _time_each(library: str, port: int, names: list[str]) -> float:
    repeats = max(1, 500 // len(names))
    async with connect(library, port, len(names)) as lock:
        await asyncio.gather(*(_take(lock, name) for name in names[:100]))  # opens the connections
        began = time.monotonic()
        for _ in range(repeats):
            await asyncio.gather(*(_take(lock, name) for name in names))
        return (time.monotonic() - began) / repeats / len(names)


async def _take(lock: MakeLock, name: str) -> None:
    async with lock(name, TTL):
        pass
