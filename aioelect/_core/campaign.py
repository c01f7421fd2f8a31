"""`Campaign`: take a lock, run work under it, and do so again when the term ends."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TypeVar

import anyio

from aioelect._core import timing
from aioelect._core.acquire import acquire
from aioelect._core.cancel import Canceller
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.term import LockTerm
from aioelect._util import clock
from aioelect._util.tasks import Signal, current_task, join, spawn
from aioelect.errors import AioelectError, ConfigurationError, StaleToken, StoreUnavailable
from aioelect.events import CampaignChanged

R = TypeVar("R")


class Campaign:
    """One instance's bid for one name, until `stop()`."""

    def __init__(self, settings: Settings, *, reached: bool = False) -> None:
        self.term: LockTerm | None = None  # from its grant until its release is done
        self.changed = Signal()
        self.stopped = False
        self.retry = Retry(settings, "acquire", persistent=True, reached=reached)
        self._settings = settings
        self._waiting: Canceller | None = None

    def stop(self) -> None:
        """Begin no new term, and resign from the present one."""
        self.stopped = True
        if self._waiting:
            self._waiting.start(timing.grace(self._settings.ttl, lost=True))
        if self.term:
            self.term.resign()

    async def run(self, work: Callable[[LockTerm], Awaitable[R]], *, forever: bool) -> R | None:
        """Run the work in each term, until `stop()`. Unless `forever`, its result or error ends the campaign, too."""
        ttl, pause, failures = self._settings.ttl, 0.0, 0
        with self.reported():
            while term := await self.win(after=pause):
                began = clock.now()
                with self.leading(term):
                    results = await _lead(term, work)
                if term.loss:
                    pause = 0.0
                elif term.error:
                    if _is_final(term, forever=forever):
                        raise term.error
                    failures = 1 if clock.now() - began > ttl else failures + 1
                    pause = timing.backoff(ttl, failures)
                elif results and not forever:
                    return results[0]
                else:
                    pause = timing.resign_pause(ttl)
        return None

    async def win(self, *, after: float = 0.0) -> LockTerm | None:
        """Pause, then wait for a term. Return None if the campaign is stopped first."""
        if self.stopped:
            return None
        waiting = self._waiting = Canceller(current_task())
        try:
            term = await self._acquire(after)
        except BaseException as error:
            if waiting.close() and isinstance(error, asyncio.CancelledError):
                return None
            raise
        finally:
            self._waiting = None
        waiting.close()
        return await self._unless_stopped(term)

    @contextmanager
    def reported(self) -> Iterator[None]:
        """Report to the listeners that this instance campaigns."""
        settings = self._settings
        settings.emit(CampaignChanged(settings.name, settings.kind, active=True, ttl=settings.ttl))
        try:
            yield
        finally:
            settings.emit(CampaignChanged(settings.name, settings.kind, active=False, ttl=settings.ttl))

    @contextmanager
    def leading(self, term: LockTerm) -> Iterator[None]:
        """Show a term as the present one."""
        self.term = term
        term.call_when_over(self.changed.notify)
        self.changed.notify()
        try:
            yield
        finally:
            self.term = None
            self.changed.notify()

    async def _acquire(self, pause: float) -> LockTerm:
        while True:
            await anyio.sleep(pause)  # anyio loads its backend at first use, which must not delay a hand-over
            try:
                return await acquire(self._settings, None, self.retry)
            except StoreUnavailable as error:  # our token source has failed, and that of another instance may work
                self.retry.failed(error)
                pause = timing.resign_pause(self._settings.ttl)

    async def _unless_stopped(self, term: LockTerm) -> LockTerm | None:
        if not self.stopped:
            return term
        await term.release()
        return None


async def call_work(work: Callable[[LockTerm], Awaitable[R] | AsyncIterator[None]], term: LockTerm) -> R | None:
    """Run the user's work. If it is a generator, the part after its `yield` runs when the term is stopping."""
    started = work(term)
    if isinstance(started, AsyncIterator):
        manager = asynccontextmanager(lambda: started)()
        await manager.__aenter__()
        try:
            await term.wait_stopping()
        finally:  # as with a pytest fixture, no error is thrown in: whatever it has started must be stopped
            await manager.__aexit__(None, None, None)
        return None
    if not isinstance(started, Awaitable):
        raise ConfigurationError(f"the work returned {started!r}: define it with `async def`", reason="work")
    return await started


async def _lead(term: LockTerm, work: Callable[[LockTerm], Awaitable[R]]) -> list[R | None]:
    """Run the work, and end the term. The list has the work's result if it returned without being asked to."""
    results: list[R | None] = []

    async def supervise() -> None:
        # The work has a task of its own, because the group's cancellation would interrupt every await of its clean-up.
        task = term.start_task(partial(work, term))
        await join(task, on_cancel=term.stop)
        if term.stopping:
            return
        if task.cancelled():
            term.fail(AioelectError(f"the work of {term.name!r} was cancelled, but not by aioelect", name=term.name))
        else:
            results.append(task.result())
            term.stop()

    async def run_group() -> None:
        async with anyio.create_task_group() as group:
            group.start_soon(supervise)
            await term.wait_invalid()
            group.cancel_scope.cancel()

    # Not in the caller's task: a group that cancels itself can swallow a cancellation that comes at the same time.
    group_task = spawn(run_group())
    try:
        await join(group_task, on_cancel=term.stop)
    finally:
        term.stop()
        await term.wait_ended()
    group_task.result()
    return results


def _is_final(term: LockTerm, *, forever: bool) -> bool:
    match term.error:
        case StaleToken():
            return False  # a newer holder has written, which is a loss
        case ConfigurationError(reason="work"):
            return True
    return not forever
