"""`Keeper`: takes over a term when something unusual happens to it, and sees it to its end.

That is a failed renewal, a loss, a child task, an early end, or a release without a clear answer. Only this file
cancels the work of a term. The order is always the same: stop the work, wait for it, then release the claim.
`states.py` decides what to do and when; this file does it.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import weakref
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from aioelect._claim import clock, states
from aioelect._claim.body import Body, current_task
from aioelect._claim.loop import is_cancelled, running_loop, spawn, ticker, wait_shielded
from aioelect._claim.loss import loss, taken_without_block
from aioelect._claim.queue import names
from aioelect._claim.releasing import Release, as_store_error, release_with_retries
from aioelect._claim.states import Action
from aioelect._claim.timing import RELEASE_LIMIT
from aioelect._errors import StoreError, StoreUnavailable, reason_of
from aioelect.facts import (
    DrainOverrun,
    EndReason,
    LoopLag,
    ReleaseOutcome,
    RenewalConfirmed,
    RenewalFailed,
    RenewalRecovered,
    StoreFailed,
    TermOver,
    TermStopped,
)
from aioelect.store import Holder, Refused, Released, Renewed

if TYPE_CHECKING:
    from aioelect._claim.term import Term


_GRACE = 0.1  # seconds from the garbage collection of a term to the warning about it
_NOT_AWAITED = StoreUnavailable("its first answer was not waited for: the task was cancelled")


class Keeper:
    """Renews and releases one term and stops its work, from the first unusual event to the end."""

    def __init__(self, term: Term) -> None:
        renewals = self._renewals = term._renewals
        self.timing = renewals.timing
        self.info = term.info
        self.cause: StoreError | None = None
        self.taken_by: Holder | None = None
        self.end_reason: EndReason | None = None
        self.outcome: ReleaseOutcome | None = None
        self.release_error: StoreError | None = None
        self.child_errors: tuple[Exception, ...] = ()
        self._term: Term | None = term
        self._weak_term: weakref.ref[Term] | None = None  # set by `renew_while_referenced()`
        self._session = term._session
        self._claim = term._claim
        self._began = term._began
        self._release: Release = renewals.store.release
        self._observers = term._session.observers
        self._auto_renew = self._in_block = renewals.auto_renew
        self._subscribers_told = 0  # how many other subscribers heard of the release: they may be waiting
        self._bodies = {term._body} if term._body else set[Body]()
        self._releasing: tuple[Body, ...] = ()  # their tasks called `release()`, which can't wait for them
        self._children: set[asyncio.Task[None]] = set()
        self._changed: asyncio.Future[None] | None = None
        self._watching: tuple[asyncio.Task[None], ...] = ()  # children that a graceful end doesn't wait for
        self._stopped = False
        self._closing: asyncio.Future[ReleaseOutcome] | None = None  # the release, in progress or done
        self._release_until: float | None = None
        self._overrun_timer: asyncio.TimerHandle | None = None
        self._ticker = ticker()
        self._loop = self._ticker.loop
        self._quitting: asyncio.Future[None] = self._loop.create_future()  # done once no other job may begin
        renewals.held.pop(term, None)  # from here on, this keeper renews it
        self.state: states.State = states.Held(term._sent_at, term._renew_at, term._leads_until, term._valid_until)
        if term._released_at is not None:  # `BaseLock.__aexit__` has sent the release already
            self.state = states.Releasing()
            closing = self._begin_closing()
            if term._end_reason is not None:
                self.end_reason, self.outcome = term._end_reason, ReleaseOutcome.RELEASED
                closing.set_result(self.outcome)
        elif self._auto_renew:
            self._ticker.schedule(self, states.wake_at(self.state), self.timing.tick)

    @property
    def term(self) -> Term:
        """The term, which must still exist."""
        assert self._term_or_none is not None, "nobody has it any more"
        return self._term_or_none

    @property
    def _term_or_none(self) -> Term | None:
        """The term, or None if it was garbage-collected or this keeper has finished with it."""
        return self._weak_term() if self._weak_term is not None else self._term

    @property
    def released(self) -> bool:
        """True once the release has started."""
        return isinstance(self.state, states.Releasing)

    @property
    def may_begin(self) -> bool:
        """True while the work may start another job."""
        return states.may_begin(self.state, clock.now())

    @property
    def taken(self) -> bool:
        """For a lost claim: True if the store said that it is gone or taken, False if it expired."""
        return self.released or (isinstance(self.state, states.Ended) and self.state.reason is EndReason.TAKEN)

    # -- called by terms, electors and schedules

    async def renew(self) -> bool:
        """Renew the claim now, for `Term.renew()`. Return False if it is no longer held."""
        self._feed(states.Tick(clock.now()))
        if not isinstance(self.state, states.Held):
            return False
        renewal = spawn(self._renew_once(self.timing.try_limit), f"renewal of {self.info.name}")
        await asyncio.wait({renewal})
        error, held = renewal.result(), isinstance(self.state, states.Held)
        if held and error is not None:
            raise error
        return held

    async def release(self) -> ReleaseOutcome:
        """Stop the work and release the claim, for `Term.release()`."""
        caller = asyncio.current_task()
        part = [body for body in self._bodies if body.task is caller]
        self._releasing += (*part,)  # they wait for the release, so it can't wait for them
        self._notify_change()
        closing = self._closing
        if closing is None or (closing.done() and self.outcome is ReleaseOutcome.UNKNOWN):
            closing = self._begin_closing()
            self._close_detached()
        if part or not self._bodies:
            await wait_shielded(closing)
        else:  # the work may be waiting for this task, so let a cancellation out at once; the release goes on
            await asyncio.wait({closing})
        return closing.result()

    def quit(self, release: Release | None = None) -> None:
        """End the term, for `Term.resign()`: the work may finish its current job. Never waits.

        `release`: a function to call instead of the store's `release()`, to hand the claim over.
        """
        if not self._in_block:
            raise taken_without_block(self.info, "there is no work to stop, so call term.release()")
        self._release = release or self._release
        now = clock.now()
        self._feed(states.Finish(now))
        self._feed(states.Tick(now))  # with a finish limit of 0, this cancels the work at once

    def stop(self) -> None:
        """End the term, and cancel the work at once. Never waits."""
        self._feed(states.Quit(clock.now()))

    async def wait_for_quit(self, seconds: float | None = None) -> None:
        """Sleep between two jobs, for at most `seconds`. Return early if the term ends, or is asked to."""
        await asyncio.wait({self._quitting}, timeout=seconds)

    def start_soon(
        self, function: Callable[..., Awaitable[object]], args: tuple[object, ...], *, watches: bool = False
    ) -> None:
        """Start a child task, for `Term.start_soon()`. A graceful end doesn't wait for a child that only `watches`."""
        if not self._in_block:
            raise taken_without_block(self.info, "nothing would stop the task, so use 'async with'")
        if self._stopped or self._closing is not None:
            return
        child = spawn(self._run_child(function, args), f"child of {self.info.name}")
        self._children.add(child)
        if watches:
            self._watching += (child,)
        child.add_done_callback(self._child_done)

    def renew_while_referenced(self, *, in_block: bool) -> Term:
        """Return the term, and renew its claim only until the caller drops the term.

        `in_block`: an `async with` block is still open, so the term can have child tasks and can resign.
        """
        self._in_block, term = in_block, self.term
        names().queue(self._session.full_name).replace(term, self)
        self._term = None
        self._weak_term = weakref.ref(term, self._on_term_collected)
        return term

    def _on_term_collected(self, _: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing is renewed any more
            # The garbage collector may call this in any thread. A program that exits meanwhile logs no warning.
            self._loop.call_soon_threadsafe(self._loop.call_later, _GRACE, self._drop)

    def _drop(self) -> None:
        if self._closing is None:
            self._feed(states.Dropped(clock.now()))
            self._begin_closing()
            self._close_detached()

    # -- the work

    @property
    def _workers(self) -> tuple[asyncio.Task[object], ...]:
        """The tasks that work under this claim, children included."""
        return tuple(body.task for body in self._bodies)

    def enter(self, body: Body) -> None:
        """Register a body that begins. It is stopped when the term ends."""
        self._bodies.add(body)
        if self._stopped:
            body.stop()

    def leave(self, body: Body) -> None:
        """Forget a body that has ended."""
        self._bodies.discard(body)
        self._releasing = tuple(other for other in self._releasing if other is not body)
        self._notify_change()

    @property
    def lost(self) -> bool:
        """True if the claim expired, or the store said that it is gone or taken."""
        if isinstance(self.state, states.Ended):
            return self.state.reason in (EndReason.EXPIRED, EndReason.TAKEN)
        return self.outcome is ReleaseOutcome.ALREADY_LOST

    async def finish(self, release: object = None, released_at: float | None = None) -> None:
        """Finish a term whose body has ended: stop and await the children, then release the claim.

        A cancellation of the caller is raised after that. Call `Body.shield()` first.

        If a release was already sent, `released_at` says when, and `release` is its result: a reply or an exception.
        """
        cancelled = release if isinstance(release, asyncio.CancelledError) else None
        if released_at is not None:
            self._apply_first_release(release, released_at)
        try:
            while isinstance(self.state, states.Finishing) and not is_cancelled():
                if not self._children.difference(self._watching):
                    break
                await self._wait_for_change()  # children may finish their current job, too
        except asyncio.CancelledError as exc:
            cancelled = exc
        while (closing := self._closing) is None or not closing.done() or self._children:
            if closing is None or closing.done():
                self._releasing = ()  # a child that called `release()` and went on ends with the body
                closing = self._begin_closing()
                quiet = not (self._stopped or self._children or self._bodies or is_cancelled())
                if quiet and isinstance(self.state, states.Held):
                    cancelled = await self._close_here()
                    continue
                # Detached also after a loss: an outer cancellation of the same instant gets time to arrive.
                self._close_detached()
            try:
                await wait_shielded(closing)
            except asyncio.CancelledError as exc:
                cancelled = exc
        if cancelled is not None:
            raise cancelled

    def _apply_first_release(self, release: object, began: float) -> None:
        self._release_until = self._loop.time() + RELEASE_LIMIT - (clock.now() - began)
        if isinstance(release, Released):  # this keeper was made while the request was in flight
            self.outcome, self._subscribers_told = ReleaseOutcome.RELEASED, release.told
        elif isinstance(release, Refused):
            self.outcome, self.taken_by = ReleaseOutcome.ALREADY_LOST, release.holder
        elif isinstance(release, Exception):
            self.release_error = as_store_error(release)
        elif release is not None:  # None: the reply was not clear, and the release is sent again
            self.release_error = _NOT_AWAITED
        self._close_detached()
        if isinstance(release, BaseException) and not isinstance(release, Exception | asyncio.CancelledError):  # Ctrl-C
            raise release

    def _begin_closing(self) -> asyncio.Future[ReleaseOutcome]:
        if self._closing is not None:  # a repeated release gets the full time again
            self._release_until = None
        self._closing = self._loop.create_future()
        return self._closing

    def _close_detached(self) -> None:
        spawn(self._close_here(), f"release of {self.info.name}").add_done_callback(self._close_if_cancelled)

    def _close_if_cancelled(self, release: asyncio.Task[asyncio.CancelledError | None]) -> None:
        if release.cancelled():  # before it started, as by `asyncio.run` at its end
            self._close_detached()

    async def _close_here(self) -> asyncio.CancelledError | None:
        """Call `_close()` in the current task: a turn of the event loop later, the renew deadline may have passed.

        If it is cancelled, for example by `asyncio.run`, go on in a new task and return the cancellation.
        """
        try:
            await self._close()
        except BaseException as exc:
            if not isinstance(exc, Exception) and running_loop() is self._loop:
                if self._release_until is not None:
                    self.release_error = _NOT_AWAITED
                self._close_detached()
            if isinstance(exc, asyncio.CancelledError):
                return exc
            raise
        return None

    async def _run_child(self, function: Callable[..., Awaitable[object]], args: tuple[object, ...]) -> None:
        if self._stopped:
            return
        body = Body(current_task())
        try:
            with body:
                self.enter(body)
                await function(*args)
        except Exception as exc:  # noqa: BLE001 - `leave()` raises it at the end of the block
            self.child_errors = (*self.child_errors, exc)
            self.stop()
        finally:
            self.leave(body)

    def _child_done(self, child: asyncio.Task[None]) -> None:
        self._children.discard(child)
        self._notify_change()

    def _notify_change(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    async def _wait_for_change(self) -> None:
        """Wait for `_notify_change()`: a body or a child has ended, was stopped or has called `release()`."""
        self._changed = self._loop.create_future()
        await self._changed

    # -- decisions carried out

    def on_tick(self, now: float) -> None:
        """Do what is due. Called by the ticker."""
        self._feed(states.Tick(now))

    def on_late(self, late: float) -> None:
        """Report how late the event loop served the timer. Called by the ticker."""
        self._observers(LoopLag(late))

    def _feed(self, event: states.Input) -> None:
        before = self.state
        self.state, actions = states.step(before, event, self.timing)
        if (term := self._term_or_none) is not None:
            term._leads_until, term._valid_until = states.leads_until(self.state), states.valid_until(self.state)
        for action in actions:
            if action is Action.RENEW and self._auto_renew:
                renewal = spawn(self._renew_once(self.timing.response_limit), f"renewal of {self.info.name}")
                renewal.add_done_callback(self.repeat_if_cancelled)
            elif action is Action.STOP:
                self._stop()
        if self.state is before:
            return
        if self._auto_renew:
            self._ticker.schedule(self, states.wake_at(self.state), self.timing.tick)
        if not (states.may_begin(self.state, event.now) or self._quitting.done()):
            self._quitting.set_result(None)
        if isinstance(before, states.Held) and not isinstance(before, states.Draining):
            self._report(before, event)

    def _report(self, before: states.Held, event: states.Input) -> None:
        """Tell the observers how `event` has changed the state of a held claim."""
        after, now = self.state, event.now
        match after:
            case states.Draining() | states.Releasing() | states.Ended():
                reason = after.reason if isinstance(after, states.Ended) else EndReason.RELEASED
                term, limit, why = self._term_or_none, self.timing.finish, None
                if self.lost:
                    why = "its term was dropped without a release" if term is None else str(loss(term))
                elif limit and isinstance(before, states.Finishing) and isinstance(event, states.Tick):
                    advice = "give it more with finish_limit=, or let its loop ask term.may_begin"
                    why = f"its work did not end within the finish limit of {limit:g} s; {advice}"
                self._observers(TermStopped(self.info, reason, now - self._began, why))
            case states.Doubtful() if isinstance(event, states.Failed):
                left, cause = states.life_left(after, now), self.cause
                self._observers(RenewalFailed(self.info, after.failures, left, str(cause), reason_of(cause)))
            case states.Held() if isinstance(event, states.Renewed):
                self._observers(RenewalConfirmed(self.info, now - event.sent_at, states.life_left(before, now)))
                if isinstance(before, states.Doubtful):
                    self._observers(RenewalRecovered(self.info, before.failures, now - before.since))

    async def _renew_once(self, limit: float) -> StoreError | None:
        now = clock.now()
        limit = min(limit, states.life_left(self.state, now))
        if limit <= 0:  # the process was suspended or blocked since the renewal fell due
            self._feed(states.Tick(now))
            return None
        sent_at, (answer,) = await self._renewals.send([self._claim], limit)
        return self.apply_renewal(answer, sent_at)

    def repeat_if_cancelled(self, renewal: asyncio.Task[object]) -> None:
        """Renew again soon if somebody has cancelled this task, as by `asyncio.all_tasks()`."""
        if renewal.cancelled():
            self.apply_renewal(StoreUnavailable("the task that renewed the lock was cancelled"), clock.now())

    def apply_renewal(self, answer: object, sent_at: float) -> StoreError | None:
        """Apply the result of a renewal that was sent at `sent_at`. Return the error if there was no clear answer."""
        if self.released:  # the answer doesn't matter any more
            return None
        if isinstance(answer, Exception):
            error = as_store_error(answer)
            error.name = self.info.name
            self.cause = error
            self._observers(StoreFailed(self.info.name, "renew", reason_of(error)))
            self._feed(states.Failed(clock.now(), self.timing.retry_delay(random.random())))
            return error
        match answer:
            case Renewed():
                self.cause = None
                self._feed(states.Renewed(clock.now(), sent_at))
            case Refused(holder=holder):
                self.cause, self.taken_by = None, holder
                self._feed(states.Refused(clock.now()))
        return None

    def _stop(self) -> None:
        self._stopped = True
        for body in self._bodies.difference(self._releasing):
            body.stop()
        self._notify_change()
        if self._overrun_timer is None:
            self._overrun_timer = asyncio.get_running_loop().call_later(self.timing.drain, self._report_overrun)

    def _report_overrun(self) -> None:
        if self._bodies:
            self._observers(DrainOverrun(self.info, self.timing.drain))

    async def _close(self) -> None:
        """Stop the work, wait for it, then release the claim. Don't wait for tasks that called `release()`."""
        if self._bodies or self._children:
            self._feed(states.Quit(clock.now()))
            self._stop()
            while self._bodies.difference(self._releasing) or self._children - {body.task for body in self._releasing}:
                await self._wait_for_change()
        self._stopped = True
        if isinstance(self.state, states.Held):
            self._feed(states.WorkOver(clock.now()))
        if self._overrun_timer is not None:
            self._overrun_timer.cancel()
        if isinstance(self.state, states.Releasing) and self.outcome in (None, ReleaseOutcome.UNKNOWN):
            await self._release_claim()
        if self.end_reason is None:
            self.end_reason = self.state.reason if isinstance(self.state, states.Ended) else EndReason.RELEASED
            cause = None if self.release_error is None else str(self.release_error)
            self._observers(TermOver(self.info, self.end_reason, self.outcome, cause))
            if self._auto_renew:
                names().let_go(self._session.full_name, self._term or self, self._subscribers_told, self.taken_by)
            if (term := self._term_or_none) is not None:
                term._end_reason = self.end_reason
            self._term = None  # breaks a reference cycle: both are freed without the garbage collector
        if self._closing is not None and not self._closing.done():
            self._closing.set_result(self.outcome or ReleaseOutcome.ALREADY_LOST)

    async def _release_claim(self) -> None:
        if self._release_until is None:
            self._release_until = self._loop.time() + RELEASE_LIMIT
        at = self._began + self.timing.min_hold
        attempt = release_with_retries(self._release, self._claim, self._release_until, self.release_error, at=at)
        self.outcome, self._subscribers_told, self.release_error, self.taken_by = await attempt
        if self.release_error is not None:
            self._observers(StoreFailed(self.info.name, "release", reason_of(self.release_error)))
