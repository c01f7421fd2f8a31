"""One copy of a service with leader election.

It does what a real service would do: one `Elector.run` lasts for its whole life, and SIGTERM stops it. The current job
is finished, then the lock is released, so that another copy leads a round trip later.
"""

from __future__ import annotations

import asyncio
import os
import signal

from aioelect import Elector, Term
from aioelect.cli.address import connected
from aioelect.cli.demo.processes import run, say

TTL = 3.0
JOB_INTERVAL = 0.5
REPORT_INTERVAL = 0.1


async def work(term: Term) -> None:
    """Do what only the leader does."""
    say("elected", f"leads, with token {term.token}", token=term.token)
    try:
        job = 0
        async for _ in term.every(JOB_INTERVAL):
            term.check()  # before a side effect
            job += 1
            say("work", f"does job {job}", job=job)
    finally:
        say("stopped", "stopped its work, releases")


async def serve(url: str, election: str, identity: str) -> None:
    """Compete for leadership until SIGTERM."""
    async with connected(url) as redis:
        elector = Elector(redis, election, ttl=TTL, identity=identity, fence_retention=60)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, elector.stop)
        reports = asyncio.ensure_future(report(elector))
        say("stands", f"process {os.getpid()} competes")
        try:
            await elector.run(work)
        finally:
            reports.cancel()


async def report(elector: Elector) -> None:
    """Report the state again and again. It is read locally, without any request to the server."""
    while True:
        term = elector.term
        if term is None:
            say("status", pid=os.getpid(), leads=False)
        else:
            say("status", pid=os.getpid(), leads=True, token=term.token, left=term.remaining())
        await asyncio.sleep(REPORT_INTERVAL)


if __name__ == "__main__":
    run(serve)
