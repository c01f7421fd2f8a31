"""How punctual the scheduler is, and what it costs between runs."""

import asyncio
import multiprocessing
import time
from contextlib import ExitStack
from ctypes import c_double, c_int, c_longlong
from functools import partial
from multiprocessing.sharedctypes import RawArray, RawValue

from redis.asyncio import Redis

from aioelect.scheduler import Interval, Run, Scheduler
from benchmarks.harness import Rows, in_background, in_processes, ms, percentile, relay, resident_bytes
from benchmarks.libraries import HOST, TTL
from support.servers import Server

_DAY = 86400


def scheduler(quick: bool) -> Rows:
    """200 jobs on 3 instances.

    The due times of the jobs are spread over 10 s, and then all instances are idle for 5 s.
    """
    jobs, start_up, idle = (10, 1, 0.2) if quick else (200, 1.5 * TTL, 5)
    first = time.time() + start_up  # after the rebalancing at the end of the instances' probation
    times = [first + 0.05 * n for n in range(jobs)]
    with Server() as server:
        results = in_processes(*[partial(_instance, server.port, times, idle)] * 3)
    delays = [delay for own, _ in results for delay in own]
    middle, p99 = percentile(delays, 50), percentile(delays, 99)
    yield "runs", "median delay", "p99", "share of a core per idle instance"
    yield f"{len(delays)} of {jobs}", ms(middle), ms(p99), ", ".join(f"{cpu:.2%}" for _, cpu in results)


async def _instance(port: int, times: list[float], idle: float) -> tuple[list[float], float]:
    delays: list[float] = []

    async def job(run: Run) -> None:
        delays.append(time.time() - run.due.timestamp())

    jobs = Scheduler(Redis(host=HOST, port=port), "bench")
    for n, due in enumerate(times):
        jobs.job(Interval(_DAY, offset=round(due % _DAY, 3)), name=f"job-{n}")(job)
    async with jobs.running():
        await asyncio.sleep(times[-1] + 0.5 - time.time())
        began = time.process_time()
        await asyncio.sleep(idle)
        return delays, (time.process_time() - began) / idle


def many_jobs(quick: bool) -> Rows:
    """10,000 jobs that are due together.

    Each of 3 instances has all the jobs, and the default concurrency of 100. The server is 1 ms away. The jobs do
    nothing, and are due 50 s after the instances start. After the runs, the instances are idle for one ttl, and then
    their memory growth is measured. Each job then has one run in its history, which can hold 20.

    A job can run as soon as it has a record in the store. The start is complete when the instances have also reassigned
    the jobs at the end of their probation, so it takes at least 16.5 s, even with few jobs.
    """
    count, start_up, limit, idle = (50, 3, 5, 0.2) if quick else (10_000, 50, 60, TTL)
    requests = RawValue(c_longlong)
    runs, delays = RawArray(c_int, count), RawArray(c_double, count)
    finished = multiprocessing.Event()
    memory: multiprocessing.Queue[int] = multiprocessing.Queue()

    async def job(number: int, run: Run) -> None:
        delays[number] = time.time() - run.due.timestamp()
        runs[number] += 1

    async def instance(port: int, due: float) -> None:
        before = resident_bytes()
        jobs = Scheduler(Redis(host=HOST, port=port), "bench")
        for n in range(count):
            jobs.job(Interval(_DAY, offset=round(due % _DAY, 3)), name=f"job-{n}")(partial(job, n))
        async with jobs.running():
            await asyncio.to_thread(finished.wait)
            memory.put(resident_bytes() - before)
            await asyncio.Event().wait()

    with Server() as server, relay(server.port, 0.001, requests) as port, ExitStack() as stack:
        due = time.time() + start_up
        for _ in range(3):
            stack.enter_context(in_background(partial(instance, port, due)))
        at_start, busy_for = 0, 0.0
        recorded_in = 0.0
        while (left := due - time.time()) > 0.5:
            time.sleep(0.4)
            if requests.value - at_start > 50:  # far more than idle instances send
                busy_for = start_up - left
            if server.call("DBSIZE") < count:  # nearly all keys are the records of jobs
                recorded_in = start_up - left
            at_start = requests.value
        while not all(runs) and time.time() < due + limit:
            time.sleep(0.2)
        after_runs = 0
        while requests.value - after_runs > 50:  # the last runs are still being recorded and read
            after_runs = requests.value
            time.sleep(1)
        time.sleep(idle)
        idle_rate = (requests.value - after_runs) / idle
        finished.set()
        growth = max(memory.get(timeout=60) for _ in range(3))

    started = [delay for delay, times in zip(delays, runs, strict=True) if times]
    yield "figure", "value"
    yield "jobs that ran exactly once", f"{list(runs).count(1):,} of {count:,}"
    yield "delay: median, p99, longest", ", ".join(f"{percentile(started, percent):.1f} s" for percent in (50, 99, 100))
    yield "memory of an instance", f"{growth / 2**20:.0f} MiB, or {growth / count / 1024:.1f} KiB per job"
    yield "time until every job has a record", f"{recorded_in:.0f} s"
    yield "time to start all instances", f"{busy_for:.0f} s"
    yield "requests to start all instances", f"{at_start / count:.1f} per job"
    yield "requests per run", f"{(after_runs - at_start) / count:.1f}"
    yield "requests of all idle instances", f"{idle_rate:.1f} per second"
