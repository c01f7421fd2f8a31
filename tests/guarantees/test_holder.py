"""What happens when the holder crashes, freezes, or loses its network connection."""

import asyncio
import json
import time
from collections.abc import AsyncIterator

import pytest

from guarantees.checks import ALL, EXPIRING, assert_fenced, assert_kept, on, start_work
from guarantees.clients import TESTS
from guarantees.deployments import PATIENCE, Deployment, Instance
from support.processes import Child
from support.wait import eventually

TTL = 3

HOLDER = f"""
import asyncio, time
sys.path.append({TESTS!r})
from aioelect import LeaseLost
from guarantees.clients import Address, make_lock, make_store

async def main(address, name):
    try:
        async with make_lock(address, make_store(address), name, ttl={TTL}) as term:
            emit(event="holds", token=term.token, deadline=time.monotonic() + term.remaining())
            next(commands())  # blocks the event loop
            emit(event="writes", valid=term.is_valid)
            await asyncio.Event().wait()
    except LeaseLost:
        emit(event="lost")

asyncio.run(main(Address(*json.loads(sys.argv[1])), sys.argv[2]))
"""


@pytest.fixture
async def holder(deployment: Deployment, name: str, b: Instance) -> AsyncIterator[Child]:
    """Start a process that holds the lock and blocks its event loop just before a write."""
    with Child(HOLDER, [json.dumps(deployment.address()), name]) as child:
        await child.expect(PATIENCE, event="holds")
        yield child


async def wake(holder: Child) -> None:
    holder.resume()
    holder.send()
    await holder.expect(PATIENCE, event="writes", valid=False)
    await holder.expect(PATIENCE, event="lost")


@on(*ALL, "sqlite")
async def test_another_instance_takes_over_after_a_crash(holder: Child, b: Instance, name: str, kind: str) -> None:
    holder.kill()
    term = await b.acquire(name, ttl=10)
    assert term.token > holder.lines[0]["token"]
    assert kind == "advisory" or time.monotonic() > holder.lines[0]["deadline"]


@on(*EXPIRING, "sqlite")
@pytest.mark.parametrize("how", ["paused", "blocked"])
async def test_frozen_holder_loses_the_lock_and_its_late_write_is_fenced(
    holder: Child, b: Instance, name: str, how: str
) -> None:
    if how == "paused":
        holder.pause()
    term = await b.acquire(name)
    await wake(holder)
    assert term.is_valid
    assert_fenced(holder.lines[0]["token"], term.token)


@on("advisory")
@pytest.mark.parametrize("how", ["paused", "blocked"])
async def test_frozen_holder_keeps_an_advisory_lock(holder: Child, b: Instance, name: str, how: str) -> None:
    if how == "paused":
        holder.pause()
    await asyncio.sleep(2 * TTL)
    assert await b.try_acquire(name) is None
    await wake(holder)
    assert (await b.poll(name)).token > holder.lines[0]["token"]


@on(*ALL, "sqlite")
async def test_instances_with_the_same_identity_exclude_each_other(a: Instance, b: Instance, name: str) -> None:
    first = await a.acquire(name)
    await assert_kept(first, b)
    await first.release()
    second = await b.acquire(name)
    assert second.identity == first.identity and second.token > first.token


@on(*ALL)
@pytest.mark.parametrize("lost", ["everything", "replies"])
async def test_disconnected_holder_stops_before_another_instance_starts(
    a: Instance, b: Instance, name: str, kind: str, lost: str
) -> None:
    first = await a.acquire(name, ttl=TTL)
    ended = await start_work(first)
    if lost == "everything":
        a.network.cut()
    else:
        a.network.drop_replies()
    if kind == "advisory":  # the proxy acknowledges TCP keepalives, so the server doesn't notice the fault
        assert await b.try_acquire(name) is None or ended.is_set()
        await ended.wait()
        a.network.reconnect()
    second = await b.poll(name)
    assert ended.is_set() and not first.is_valid
    assert second.token > first.token


@on(*ALL)
async def test_acquisition_recovers_from_a_lost_reply(a: Instance, b: Instance, name: str) -> None:
    """No work starts without a reply, and the next attempt doesn't wait for its own lock to expire."""
    a.network.drop_replies()
    acquiring = asyncio.create_task(a.acquire(name))
    await eventually(a.network.has_dropped, PATIENCE)
    await asyncio.sleep(0.2)
    assert not acquiring.done()
    a.network.reconnect()
    first = await acquiring
    await assert_kept(first, b)
    await first.release()
    assert (await b.acquire(name)).token > first.token
