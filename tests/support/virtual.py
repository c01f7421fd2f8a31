"""For tests in virtual time."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from aioelect.stores import Store


def stopwatch() -> Callable[[], float]:
    """Return a function that gives the seconds since now, rounded to a tenth."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    return lambda: round(loop.time() - began, 1)


async def is_held(store: Store, name: str = "a") -> bool:
    """Ask the store itself."""
    return await store.holder(name, timeout=1) is not None


async def forever(*_: object) -> None:
    """Work that ends only when it is cancelled."""
    await asyncio.Event().wait()


async def ignore_cancellation(seconds: float) -> None:
    """Work that takes this long, whatever happens."""
    elapsed = stopwatch()
    while elapsed() < seconds:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0.1)
