"""`Candidacy`: compete for a role, work while leading, and compete again.

It runs in the caller's task (`Elector.run()`), or in a background task beside an application (`Elector.running()`).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, TypeVar

import anyio

from aioelect import facts
from aioelect._claim import clock, states
from aioelect._claim.body import Body, Guard, current_task
from aioelect._claim.keeping import Keeper
from aioelect._claim.session import Session
from aioelect._claim.term import Term
from aioelect._errors import AioelectError, ConfigurationError, LeaseLost, StaleToken
from aioelect._leadership.following import Leader
from aioelect._leadership.task_groups import take_back_cancellation, unwrap_loss
from aioelect._stores.registry import KEPT
from aioelect.store import Holder

R = TypeVar("R")

Work = Callable[[Term], Awaitable[R] | AsyncIterator[None]]
"""The user's work for a leader: an async function, or an async generator function with one `yield`."""


async def run_work(work: Work[R], keeper: Keeper) -> R | None:
    """Run the work of a term, and return its result.

    If it is a generator, the part after its `yield` runs when the term ends, before the claim is released.
    """
    doing = work(keeper.term)
    if not isinstance(doing, AsyncIterator):
        if not isinstance(doing, Awaitable):
            raise ConfigurationError(f"work returned {doing!r} at once: define it with `async def`", reason="work")
        return await doing
    started, body = asynccontextmanager(lambda: doing)(), keeper.term._body  # noqa: SLF001 - private only to users
    cancelled: asyncio.CancelledError | None = None
    with anyio.CancelScope() as scope:  # opened first, since the generator may keep a lock or a task group open
        await started.__aenter__()
        try:
            await keeper.wait_for_quit()
        except asyncio.CancelledError as error:
            cancelled = error  # raised outside of the scope, which would swallow it when its time is up
        # However the term ended, stop what was started, or it would run beside the next leader.
        limit = keeper.timing.drain
        if isinstance(keeper.state, states.Finishing):
            limit += keeper.timing.finish
        else:
            keeper.stop()
        scope.shield, scope.deadline = True, anyio.current_time() + limit
        if body is not None:
            body.uncancel()  # or such a task group would raise at its end, and skip the code after it
        await started.__aexit__(None, None, None)
    if cancelled is not None:
        raise cancelled
    return None


class Candidacy:
    """One candidate for a role: its present state, how to stop it, and what happens if its work fails.

    Args:
        session: the role.
        keeps_competing: True if it runs beside an application that nobody restarts. Then an error of the work is
            reported, and it competes again. False: the error ends the candidacy, and the caller gets it.
    """

    def __init__(self, session: Session, *, keeps_competing: bool = True) -> None:
        self.loop = asyncio.get_running_loop()
        self.task: asyncio.Task[Exception | None]  # see `Activity`
        self.stopped = False
        self.served = False  # the store has worked: it has let us lead, or named a holder
        self.term: Term | None = None
        self.leader: Leader | None = None
        self._session = session
        self._keeps_competing = keeps_competing
        self._keeper: Keeper | None = None
        self._wait: Body | None = None
        self._changed: asyncio.Future[None] = self.loop.create_future()  # completed and replaced at every change
        self._failures = 0  # errors of the work in a row
        self._paused_until = 0.0

    def stop(self, *, at_once: bool = False) -> None:
        """Stop competing. The work may finish its current job, unless `at_once`. Never waits, safe to repeat."""
        self.stopped = True
        if self._wait is not None:
            self._wait.stop()
        if self._keeper is not None:
            (self._keeper.stop if at_once else self._keeper.quit)()

    async def until(self, look: Callable[[], R | None]) -> R | None:
        """Call `look` after every change until it returns a value, and return that; None if the candidacy is over.

        If an error has ended the candidacy, it is raised.
        """
        while (found := look()) is None:
            if self.task.done():
                if (failure := self.task.result()) is not None:
                    raise failure
                return None
            news: set[asyncio.Future[Any]] = {self._changed, self.task}
            await asyncio.wait(news, return_when=asyncio.FIRST_COMPLETED)
        return found

    def _notify(self) -> None:
        self._changed.set_result(None)
        self._changed = self.loop.create_future()

    # -- the campaign

    async def campaign(
        self, acquire: Callable[[], Awaitable[Keeper | None]], work: Callable[[Keeper], Awaitable[R]]
    ) -> R | None:
        """Win a term and do its work, again and again, until `acquire` returns None or `stop()` is called.

        Unless it `keeps_competing`, the campaign also ends with the work, and passes on its result or error.
        """
        task = current_task()
        cancelled_before = task.cancelling()
        while (keeper := await self.win(acquire)) is not None:
            info, pause = keeper.info, self._session.timing.resign_pause()
            try:
                with self.leading(keeper):
                    async with Guard(keeper):
                        result = await work(keeper)
                        if not self._keeps_competing and keeper.may_begin:  # otherwise the term was asked to end
                            return result
            except (Exception, asyncio.CancelledError) as exc:
                take_back_cancellation(task, exc)
                cancelled = task.cancelling() > cancelled_before
                match unwrap_loss(exc, info):
                    case LeaseLost(term_id=info.id) if not cancelled:
                        continue
                    case StaleToken(token=info.token) if not cancelled:
                        pass  # a newer holder has written, so the lead is lost, too
                    case ConfigurationError(reason="work"):  # it would fail every time
                        raise
                    case _:
                        if cancelled or not self._keeps_competing:
                            raise
                        pause = self._report_failure(exc)
            await self._unless_stopped(partial(asyncio.sleep, pause))
        return None

    async def win(self, acquire: Callable[[], Awaitable[Keeper | None]]) -> Keeper | None:
        """Return the claim that `acquire` wins; None if there is none, or the candidacy was stopped."""
        keeper = await self._unless_stopped(acquire)
        if keeper is not None and self.stopped:  # won just as it was stopped: release it
            async with Guard(keeper):
                return None
        return keeper

    async def _unless_stopped(self, wait: Callable[[], Awaitable[R]]) -> R | None:
        """Return what `wait()` returns; None if `stop()` was called before, or cancels it."""
        if self.stopped:
            return None
        try:
            with Body(current_task()) as self._wait:
                return await wait()
        finally:
            self._wait = None
        return None

    @contextmanager
    def leading(self, keeper: Keeper) -> Iterator[None]:
        """Show that this copy leads, in this `with` block around the `Guard` of the term."""
        self.served = True
        self._keeper, self.term, info = keeper, keeper.term, keeper.info
        us = self.leader = Leader(info.identity, info.token, info.id)
        self._notify()
        try:
            yield
        finally:
            self.term = self._keeper = None
            if self.leader == us:
                self.leader = None
            self._notify()

    def on_holder(self, holder: Holder | None) -> None:
        """Take note of the holder that the store has named; None if nobody holds the name."""
        self.served = self.served or holder is not None
        leader = None if holder is None or holder.id == KEPT else Leader(holder.identity, holder.token, holder.id)
        if leader != self.leader:
            self.leader = leader
            self._notify()

    def _report_failure(self, error: Exception | asyncio.CancelledError) -> float:
        """Report an error of the work, and return how many seconds to pause: more if it fails again."""
        name, timing, now = self._session.name, self._session.timing, clock.now()
        if isinstance(error, asyncio.CancelledError):
            error = AioelectError(f"the work of {name!r} was cancelled, and not by aioelect", name=name)
        worked_well = now - self._paused_until > timing.ttl
        self._failures = 1 if worked_well else self._failures + 1
        pause = timing.outage_delay(self._failures, random.random())
        self._paused_until = now + pause
        self._session.observers(facts.WorkFailed(name, self._session.identity, error, pause))
        return pause
