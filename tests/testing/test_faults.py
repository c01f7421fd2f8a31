"""`Faults`, the simulated network between an instance and its store."""

import asyncio

from aioelect import Lease
from aioelect.stores import MemoryStore
from aioelect.stores.abc import ConcurrencyLimitedStore
from aioelect.testing import Faults, virtual_time
from support.virtual import stopwatch


class SmallStore(MemoryStore):
    max_in_flight = 4


def test_request_limit_of_the_wrapped_store_is_kept() -> None:
    faults = Faults(SmallStore())
    assert isinstance(faults, ConcurrencyLimitedStore)
    assert faults.max_in_flight == 4


async def test_prefix_applies_to_the_url(name: str) -> None:
    async with Lease(Faults("memory://", prefix="shop"), name):
        assert await Lease("memory://", name, prefix="shop").holder()


def test_no_request_limit_is_added() -> None:
    assert not isinstance(Faults(MemoryStore()), ConcurrencyLimitedStore)


@virtual_time
async def test_request_and_reply_are_delayed_separately() -> None:
    faults, elapsed = Faults(store := MemoryStore()), stopwatch()
    faults.delay(request=1, reply=3)
    write = asyncio.create_task(faults.write_record("a", "value", expected=None, timeout=10))
    await asyncio.sleep(0.9)
    assert await store.read_record("a", timeout=1) is None
    await asyncio.sleep(0.2)
    assert await store.read_record("a", timeout=1) == "value"
    assert await write and elapsed() == 4


@virtual_time
async def test_lose_does_not_wait_for_a_store_that_is_unavailable() -> None:
    term = await Lease(faults := Faults(MemoryStore()), "a", ttl=60).acquire()
    faults.fail_next(request="renew")
    await faults.lose(term)
    assert term.is_valid
