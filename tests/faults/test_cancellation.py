"""Cancel a task after each possible number of event loop iterations.

The cancellation must propagate, the work must end before the lock is released, and no lock or task may be left behind.
"""

import asyncio
import gc
from collections.abc import Awaitable, Callable

import anyio
import pytest

from aioelect import Elector, FencedLock, Partitions, Semaphore, Term
from aioelect.testing import MemoryStore, virtual_time

Work = Callable[[Term], Awaitable[None]]


async def turns(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def use(form: str, store: MemoryStore, work: Work) -> None:
    elector = Elector(store, "a")
    blocks = {"lock": FencedLock(store, "a"), "semaphore": Semaphore(store, "a", permits=2)}
    if form == "run":
        await elector.run(work)
    elif form == "running":
        async with elector.running(work):
            await turns(10)
    elif form == "partitions":
        async with Partitions(store, "a", count=2).running(lambda partition: work(partition.term)):
            await turns(20)
    else:
        async with blocks.get(form) or elector.lead() as term:
            term.start_soon(work, term)
            await turns(3)


async def cancel_after(count: int, how: str, form: str) -> bool:
    """Cancel after `count` iterations, and check the outcome. Return False if the task had already finished."""
    store, scope, unprotected = MemoryStore(), anyio.CancelScope(), []

    async def work(term: Term) -> None:
        try:
            await turns(5)
        except asyncio.CancelledError:
            unprotected.append(term)  # removed again only if the cleanup finishes while the lock is held
            await asyncio.sleep(0.0003)
            if term.is_valid:
                unprotected.remove(term)
            raise

    async def main() -> None:
        with scope:
            await use(form, store, work)

    task = asyncio.create_task(main())
    await turns(count)
    if task.done():
        task.result()
        return False
    interrupted = []
    if how == "anyio":
        scope.cancel()
    elif how == "all tasks":
        interrupted = unprotected.copy()  # their cleanup has already begun, so this test itself interrupts it
        for other in asyncio.all_tasks() - {asyncio.current_task()}:
            other.cancel()
    else:
        task.cancel()
    while how == "repeatedly" and task.cancel():
        await turns(1)
    await asyncio.wait({task}, timeout=1)
    assert task.exception() is None if how == "anyio" else task.cancelled()
    if how == "all tasks":  # the release may have been cancelled too, so wait for the lock to expire
        await asyncio.sleep(16)
    assert not await store.names(timeout=1)
    await asyncio.wait_for(use(form, store, work), 1)
    await asyncio.sleep(1)
    assert set(unprotected) <= set(interrupted) and len(asyncio.all_tasks()) == 1
    return True


@pytest.mark.filterwarnings("ignore:coroutine .*_run_child")  # anyio warns if its task is cancelled before it starts
@pytest.mark.parametrize("form", ["lock", "semaphore", "run", "running", "lead", "partitions"])
@pytest.mark.parametrize("how", ["once", "repeatedly", "anyio", "all tasks"])
@virtual_time
async def test_cancellation_at_every_await_lets_cleanup_finish_and_leaves_nothing(how: str, form: str) -> None:
    count = 0
    while await cancel_after(count, how, form):
        count += 1
    gc.collect()  # while that warning is ignored
    assert count > 10
