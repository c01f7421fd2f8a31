"""Freeing a name: at the end of a term, or to undo an acquisition."""

import asyncio
from collections.abc import Coroutine

from aioelect._core import timing
from aioelect._core.settings import Settings
from aioelect._core.store import Claim, Locking, Store
from aioelect._util import clock
from aioelect._util.tasks import current_task, spawn
from aioelect.errors import StoreError, StoreRejected
from aioelect.events import RequestFailed

_TRIES = 3

_releases: dict[asyncio.Task[object], Store] = {}


async def release(settings: Settings, store: Locking, claim: Claim, *, again: bool, keep: float = 0.0) -> bool:
    """Free a claim within 2 s, or leave it to expire. Return False only if it was gone for certain."""
    deadline = clock.now() + timing.RELEASE_TIMEOUT
    for failures in range(_TRIES):
        if failures:
            await asyncio.sleep(timing.backoff(claim.ttl, failures))
        timeout = (deadline - clock.now()) / (_TRIES - failures)
        if timeout <= 0:
            break
        try:
            # After a lost reply, "not yours" may be our own doing.
            return await store.release(claim, again=again, keep=keep, timeout=timeout) or failures > 0
        except asyncio.CancelledError:  # a shutdown is cancelling all tasks, and the request may not have been sent
            current_task().uncancel()
        except StoreError as error:
            settings.emit(RequestFailed(settings.name, settings.kind, "release", error, failures + 1))
            if isinstance(error, StoreRejected):
                break
    return True


def start_release(store: Store, releasing: Coroutine[object, None, object]) -> asyncio.Task[object]:
    """Run a coroutine that ends with a release. It has its own task, so the caller's cancellation can't cut it off."""
    task = spawn(releasing)
    _releases[task] = store
    task.add_done_callback(_releases.pop)
    return task


async def wait_for_releases(store: Store) -> None:
    """Wait up to 2 s for the releases that are under way in this event loop."""
    loop = asyncio.get_running_loop()
    if tasks := [
        task for task, its_store in _releases.copy().items() if its_store is store and task.get_loop() is loop
    ]:
        await asyncio.wait(tasks, timeout=timing.RELEASE_TIMEOUT)
