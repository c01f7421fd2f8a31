"""Handover on a real Kubernetes API server."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from statistics import median

from lightkube import AsyncClient, KubeConfig

from aioelect import FencedLock, Term
from aioelect.stores import KubernetesStore
from benchmarks.harness import Rows, ms
from benchmarks.latency import time_hand_overs
from benchmarks.libraries import MakeLock
from support.kubernetes import ApiServer, Kubernetes
from support.wait import eventually


def hand_over(quick: bool) -> Rows:
    """Handover of a Kubernetes Lease.

    The time from the start of a release to the start of the waiter's block, measured 10 times. client-go is represented
    by a kube-scheduler with default settings, and is timed only until it starts its successful attempt.
    """
    count, spread = (1, 0) if quick else (10, 6)
    with ApiServer() as server:
        cluster = Kubernetes(server)
        ours = time_hand_overs(partial(_connect, cluster.kubeconfig), count, hold=0.3)
        theirs = asyncio.run(_time_client_go(cluster, count, spread))
    yield "waiter", "median", "longest", "relative to client-go"
    for waiter, times in ("aioelect", ours), ("client-go", theirs):
        yield waiter, ms(median(times)), ms(max(times)), f"{median(times) / median(theirs):.3f}"


@asynccontextmanager
async def _connect(kubeconfig: Path) -> AsyncIterator[MakeLock]:
    store = KubernetesStore(lambda: AsyncClient(KubeConfig.from_file(kubeconfig)))
    yield lambda name, ttl: FencedLock(store, name, ttl=ttl)


async def _time_client_go(cluster: Kubernetes, count: int, spread: float) -> list[float]:
    async def release(term: Term) -> float:
        await asyncio.sleep(0.2 + random.uniform(0, spread))  # at any point between two polls
        released_at = time.time()
        await term.release()
        return released_at

    async def acquired_at(term: Term) -> float:
        await eventually(lambda: cluster.spec(term.name).get("holderIdentity"), timeout=60)
        return datetime.fromisoformat(cluster.spec(term.name)["acquireTime"]).timestamp()

    store = KubernetesStore(cluster.client)
    terms = [await FencedLock(store, f"go-{n}", ttl=300).acquire() for n in range(count)]
    with ExitStack() as stack:
        for term in terms:
            stack.enter_context(cluster.scheduler(term.name))
        releases = await asyncio.gather(*map(release, terms))
        return [await acquired_at(term) - at for term, at in zip(terms, releases, strict=True)]
