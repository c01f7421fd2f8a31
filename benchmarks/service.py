"""What the clients of a web service see when each request takes a lock."""

import asyncio
import os
import random
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import uvicorn
from fastapi import FastAPI

from benchmarks import rounds
from benchmarks.harness import Rows, in_background, ms
from benchmarks.libraries import HOST, SERVICE_LIBRARIES, TTL
from support.programs import find_program
from support.servers import Server, free_port

_WORKERS = 2
_CONNECTIONS = 64
_FEW_REQUESTS = "-n=128"  # hey needs 100 requests to report a p99


class _Round(NamedTuple):
    rate: float
    p99: float
    server_cpu: float  # in seconds per request
    worker_cpu: float


def service(quick: bool) -> Rows:
    """A web service.

    FastAPI runs on two uvicorn workers, with asyncio and h11. Each request picks a name at random, and holds its lock
    for 5 ms. The load generator `hey` keeps 64 connections busy, and shares the machine with the workers and the Redis
    server. Tuned, redis-py polls with `sleep=0.005` instead of 0.1. A million names are measured in 21 rounds of 1 s.
    With fewer names, a request can wait for over a second, so there are five rounds of 5 s. The p99 and the CPU times
    per request are medians of the rounds.
    """
    cpu_headings = "CPU of the Redis server", "CPU of the workers"
    yield "names", "library", *rounds.header("requests/s", "redis-py"), "p99", *cpu_headings
    plans = [(1000, 1, _FEW_REQUESTS)] if quick else [(1_000_000, 21, "-z=1s"), (50, 5, "-z=5s"), (5, 5, "-z=5s")]
    for names, count, limit in plans:
        measures = {library: partial(_measure, library, names, limit) for library in SERVICE_LIBRARIES}
        results = rounds.take_turns(rounds.with_control(measures, "redis-py"), count)
        speeds = rounds.compare({library: [one.rate for one in own] for library, own in results.items()}, "redis-py")
        for library, own in results.items():
            _, p99s, *cpu_times = zip(*own, strict=True)
            cpu = [f"{1e6 * median(times):,.0f} µs" for times in cpu_times]
            yield f"{names:,}", library, *speeds[library], ms(median(p99s)), *cpu


def _measure(library: str, names: int, limit: str) -> _Round:
    def cpu_times() -> tuple[float, float]:
        info = server.info()
        return float(info["used_cpu_user"]) + float(info["used_cpu_sys"]), sum(map(_cpu_time, pids))

    port = free_port()
    with Server() as server, _workers(port, library, server.port, names) as pids:
        _send_requests(port, _FEW_REQUESTS)  # opens the connections to Redis, and loads the scripts
        before = cpu_times()
        requests, rate, p99 = _send_requests(port, limit)
        return _Round(rate, p99, *((end - start) / requests for start, end in zip(before, cpu_times(), strict=True)))


@contextmanager
def _workers(port: int, library: str, server_port: int, names: int) -> Iterator[list[int]]:
    """Run the service, and yield the workers' PIDs.

    Each worker has its own socket, so that the kernel spreads the connections. On the shared socket of
    `uvicorn --workers`, the worker that wakes up first may accept all of them.
    """
    with ExitStack() as stack:
        pids = []
        for _ in range(_WORKERS):
            with socket.create_server((HOST, port), reuse_port=True) as listener:
                listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                pids.append(stack.enter_context(in_background(partial(_serve, listener, library, server_port, names))))
        yield pids


async def _serve(listener: socket.socket, library: str, server_port: int, names: int) -> None:
    app = FastAPI()

    @app.get("/")
    async def work() -> None:
        async with lock(f"name:{random.randrange(names)}", TTL):
            await asyncio.sleep(0.005)

    async with SERVICE_LIBRARIES[library](server_port, _CONNECTIONS // _WORKERS) as lock:
        await uvicorn.Server(uvicorn.Config(app, http="h11", log_level="warning")).serve([listener])


def _send_requests(port: int, limit: str) -> tuple[int, float, float]:
    """Return the number of requests, their rate, and their p99 in seconds.

    At the end, hey completes the requests that are in progress, so a request that starves is still counted.
    """
    command = [str(find_program("hey")), limit, f"-c={_CONNECTIONS}", "-t=60", f"http://{HOST}:{port}/"]
    report = subprocess.check_output(command, text=True)  # noqa: S603 - the arguments are our own
    statuses = dict(re.findall(r"\[(\d+)\]\s+(\d+) responses", report))
    if list(statuses) != ["200"] or "Error distribution" in report:
        raise RuntimeError(f"some requests failed:\n{report}")
    rate, p99 = re.findall(r"(?:Requests/sec:|99%+ in)\s+([\d.]+)", report)
    return int(statuses["200"]), float(rate), float(p99)


def _cpu_time(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
