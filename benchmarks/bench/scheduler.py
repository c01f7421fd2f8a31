"""How punctual the scheduler is, and what it costs between runs."""

import asyncio
import math
import time
from functools import partial
from statistics import median

from redis.asyncio import Redis

from aioelect.scheduler import Interval, Run, Scheduler
from bench.harness import Rows, in_processes, ms, percentile
from bench.libraries import HOST, TTL
from support.servers import Server

_DAY = 86400


def scheduler(quick: bool) -> Rows:
    """200 jobs on 3 instances.

    Their runs are spread over 10 s, and then all are idle for a ttl. Aim: they start within 50 ms of their time (p99),
    and an idle instance takes under 2% of a core.
    """
    jobs, start_up, idle = (10, 1, 0.2) if quick else (200, 3, TTL)
    first = time.time() + start_up
    times = [first + 0.05 * n for n in range(jobs)]
    with Server() as server:
        results = in_processes(*[partial(_instance, server.port, times, idle)] * 3)
    delays = [delay for own, _ in results for delay in own]
    middle, p99 = (median(delays), percentile(delays, 99)) if delays else (math.nan, math.nan)
    yield "runs", "median delay", "p99", "share of a core for each idle instance"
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
