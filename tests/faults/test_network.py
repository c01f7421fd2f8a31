"""Whatever the network delays, reorders or loses, holders never overlap, and tokens rise."""

import asyncio
from contextlib import suppress

from hypothesis import given
from hypothesis import strategies as st

from aioelect import AioelectError, FencedLock
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.virtual import is_held

TTL, MAX_DELAY = 1.0, 1.2

seconds = st.sampled_from([0.0, 0.3, 0.34, 0.79, 0.85, 1.0]) | st.floats(0, 2.5)
delays = st.sampled_from([0.001, 0.01, 0.06]) | st.floats(0, MAX_DELAY)
troubles = st.tuples(seconds, delays, delays, st.sampled_from([None, "partition", "drop_replies", "fail_next"]))
instances = st.tuples(st.lists(seconds, min_size=1, max_size=4), st.lists(troubles, max_size=6))

Trouble = tuple[float, float, float, str | None]


@given(st.lists(instances, min_size=2, max_size=4))
@virtual_time
async def test_one_holder(plans: list[tuple[list[float], list[Trouble]]]) -> None:
    store, tokens = MemoryStore(), [0]

    async def hold(faults: Faults, duration: float) -> None:
        with suppress(AioelectError):
            async with FencedLock(faults, "a", ttl=TTL, wait=5) as term:
                assert term.token > tokens[-1]
                tokens.append(term.token)
                try:
                    await asyncio.sleep(duration)
                finally:
                    assert term.token == tokens[-1]

    async def disturb(faults: Faults, troubles: list[Trouble]) -> None:
        for after, there, back, fault in troubles:
            await asyncio.sleep(after)
            faults.heal()
            faults.delay(there, back)
            if fault:
                getattr(faults, fault)()

    async with asyncio.TaskGroup() as group:
        for durations, troubles in plans:
            group.create_task(disturb(faults := Faults(store), troubles))
            for duration in durations:
                group.create_task(hold(faults, duration))
    await asyncio.sleep(MAX_DELAY + TTL + 0.01)  # an orphan lives one ttl from when its request arrives
    assert not await is_held(store)
