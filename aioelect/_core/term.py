"""A held lock. It owns its deadline, its renewal and its end."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

from aioelect import events
from aioelect._core import timing
from aioelect._core.local_queue import LocalQueue
from aioelect._core.release import release, start_release
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.store import Claim, Granted, Locking
from aioelect._core.ticks import Ticks
from aioelect._core.work import Work
from aioelect._protocols import Term
from aioelect._util import clock, validation
from aioelect._util.tasks import Signal, current_task, join, spawn, wait_fully
from aioelect.errors import ConfigurationError, LeaseLost, NotHeld, StoreError

R = TypeVar("R")
Ts = TypeVarTuple("Ts")

_LOSSES = {
    "expired": "no renewal was confirmed in time (the store didn't answer, or the event loop was blocked)",
    "taken": "the store no longer has it, or has given it to another holder",
    "overrun": "its work was still running a ttl after it was cancelled",
}


class _ThisThread(threading.local):
    """In a thread of `to_thread()`: whether the task that waits for it has been cancelled."""

    cancelled = threading.Event()  # in other threads, never


_this_thread = _ThisThread()


class LockTerm(Term):
    """The implementation of `Term`, which documents the public methods.

    Two timers run: one starts the next renewal, and the other cancels the work at the deadline, whatever becomes of
    that renewal. However the term ends, `stop()` begins that, and `_end()` carries it out.
    """

    def __init__(
        self,
        settings: Settings,
        store: Locking,
        queue: LocalQueue,
        claim: Claim,
        granted: Granted,
        token: int | None,
        sent_at: float,
    ) -> None:
        self.claim = claim
        self.granted = granted
        self.loss: LeaseLost | None = None
        self.error: BaseException | None = None  # the first that one of its tasks has raised
        self.overran = False
        self._settings = settings
        self._store = store
        self._queue = queue
        self._token = token
        self._pid = os.getpid()
        self._loop = asyncio.get_running_loop()
        self._began = clock.now()
        self._confirmed_at = sent_at
        self._retry = Retry(settings, "renew", persistent=True, reached=True)
        self._work = Work()
        self._changed = Signal()
        self._ending: asyncio.Event | None = None  # made when the end begins, and set when it is complete
        self._over = False
        self._on_over: Callable[[], None] | None = None
        self._renewal: asyncio.Handle | asyncio.Task[None] | None = None
        self._schedule_renewal()
        self._deadline = self._loop.call_later(self.remaining(), self._on_deadline)
        if granted.lost is not None:
            granted.lost.add_done_callback(lambda _: self._lose("taken"))

    def __repr__(self) -> str:
        return f"<Term {self.name!r} identity={self.identity!r} token={self._token} remaining={self.remaining():.3f}>"

    @property
    def name(self) -> str:
        return self.claim.name

    @property
    def identity(self) -> str:
        return self.claim.identity

    @property
    def permit(self) -> int:
        return self.granted.permit

    @property
    def token(self) -> int:
        if self._token is None:
            message = f"the store of {self.name!r} makes no fencing tokens: pass tokens=PostgresSequence(...)"
            raise ConfigurationError(message, name=self.name, reason="tokens")
        return self._token

    # The deadline

    @property
    def is_valid(self) -> bool:
        return self.remaining() > 0

    def remaining(self) -> float:
        if self.loss or self._over or self._pid != os.getpid():
            return 0.0
        return max(0.0, self._confirmed_at + timing.DEADLINE_AT * self.claim.ttl - clock.now())

    def check(self) -> None:
        if self.is_valid:
            return
        if self._pid != os.getpid():
            raise NotHeld(f"{self.name!r} belongs to the parent of this forked process", name=self.name)
        if self._over and not self.loss:
            raise NotHeld(f"{self.name!r} has been released", name=self.name)
        raise self._loss_error(self.loss.reason if self.loss else "expired")

    def _on_deadline(self) -> None:
        if self.is_valid:  # a renewal has moved it
            self._deadline = self._loop.call_later(self.remaining(), self._on_deadline)
        else:
            self._lose("expired")

    def _lose(self, reason: str) -> None:
        if not (self.loss or self._over):
            self.loss = self._loss_error(reason)
            self.stop()
            self._settings.emit(events.Lost(self.name, self._settings.kind, self, self.loss))

    def _loss_error(self, reason: str) -> LeaseLost:
        error = LeaseLost(f"{self.name!r} is lost: {_LOSSES[reason]}", name=self.name, reason=reason, token=self._token)
        error.__cause__ = self._retry.error
        return error

    # Renewal

    @property
    def renewal_error(self) -> StoreError | None:
        """Why the last renewal failed, if it did."""
        return self._retry.error

    async def renew(self) -> None:
        self.check()
        self._check_loop()
        sent_at, timeout = clock.now(), min(timing.renewal_timeout(self.claim.ttl), self.remaining())
        try:
            still_ours = await self._store.renew(self.claim, timeout=timeout)
        except StoreError as error:
            self._retry.failed(error)
            raise
        self._retry.succeeded()
        if not still_ours:
            self._lose("taken")
        self.check()  # a reply after the deadline doesn't revive the term
        self._confirmed_at = max(self._confirmed_at, sent_at)
        self._settings.emit(events.Renewed(self.name, self._settings.kind, self))

    def stop_renewing(self) -> None:
        """Leave it to the user to call `renew()` before the deadline."""
        if self._renewal:
            self._renewal.cancel()
            self._renewal = None

    def _schedule_renewal(self) -> None:
        due = timing.renewal_due(self.claim.ttl, self._confirmed_at)
        self._renewal = self._loop.call_later(due - clock.now(), self._start_renewal)

    def _start_renewal(self) -> None:
        self._renewal = spawn(self._renew_until_deadline())

    async def _renew_until_deadline(self) -> None:
        while self.is_valid:
            with suppress(StoreError, LeaseLost, NotHeld):
                await self.renew()
                self._schedule_renewal()
                return
            await asyncio.sleep(min(timing.renewal_pause(self.claim.ttl), self.remaining()))
        self._lose("expired")  # after a suspend, the deadline's own timer is late

    # The work

    def enter_block(self) -> None:
        """Make the current task part of the work, so that a loss cancels it."""
        self._work.enter_block()
        self._queue.note_block(self.claim.waiter)

    async def exit_block(self, error: BaseException | None) -> bool:
        """End the term when its block ends with `error`. Returns and raises as `__aexit__` does."""
        if self._pid != os.getpid() or self._loop.is_closed():
            return False
        self._check_loop()
        cancelled_by_us = self._work.exit_block() and isinstance(error, asyncio.CancelledError)
        if error is not None or self._ending is None:  # after `resign()`, its tasks keep their time to finish
            self.stop()
        await self.wait_ended()
        if (error is None or cancelled_by_us) and (failure := self.error or self.loss):
            raise failure
        return cancelled_by_us

    def start_soon(self, function: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        validation.function("function", function)
        self._check_loop()
        self.start_task(lambda: function(*args))

    def start_task(self, function: Callable[[], Awaitable[R]]) -> asyncio.Task[R | None]:
        """Like `start_soon()`, but return the task. Its result is None if the function raised, or never began."""

        async def run() -> R | None:
            try:
                return await function() if self.is_valid and not self._work.cancelled else None
            except Exception as error:  # noqa: BLE001 - raised where the term is held
                self.fail(error)
                return None

        return self._work.start_task(run())

    def fail(self, error: BaseException) -> None:
        """End the term because of an error in its work."""
        if self.is_valid or not isinstance(error, LeaseLost):  # a loss is reported as such
            self.error = self.error or error
            self._settings.emit(events.WorkFailed(self.name, self._settings.kind, error))
        self.stop()

    async def to_thread(self, function: Callable[[*Ts], R], *args: *Ts) -> R:
        self._check_loop()
        if self._over:  # until then, even the clean-up after a loss may need a thread
            self.check()
        cancelled = threading.Event()

        def call() -> R:
            _this_thread.cancelled = cancelled
            return function(*args)

        thread = self._work.start_thread(call)
        await join(thread, on_cancel=cancelled.set)
        return thread.result()

    def every(
        self,
        interval: validation.Duration,
        *,
        jitter: validation.Duration = 0.0,
        immediately: bool = True,
        missed: str = "skip",
    ) -> AsyncIterator[None]:
        return Ticks(self.wait_stopping, interval, jitter, missed, immediately=immediately)

    # The end

    @property
    def stopping(self) -> bool:
        return self._ending is not None or not self.is_valid or _this_thread.cancelled.is_set()

    @property
    def end_reason(self) -> str:
        """Why the term has ended, once it has."""
        return self.loss.reason if self.loss else "released"

    @property
    def is_over(self) -> bool:
        """Whether its work has ended. The release may still be under way."""
        return self._over

    def call_when_over(self, callback: Callable[[], None]) -> None:
        """Set the one function to call when `is_over` turns true."""
        self._on_over = callback

    async def wait_stopping(self, timeout: float | None = None) -> bool:
        """Wait until the term is `stopping`, for at most `timeout` seconds. Return whether it is."""
        return await self._changed.wait_until(lambda: self.stopping, timeout)

    async def wait_invalid(self) -> None:
        """Wait until the lock is lost, or its work has ended."""
        await self._changed.wait_until(lambda: not self.is_valid)

    def resign(self) -> None:
        self._check_loop()
        self.stop(self._settings.shutdown_timeout)

    async def release(self) -> bool:
        if self._pid != os.getpid():
            return False
        self._check_loop()
        if not self._work.may_release(current_task()):
            message = f"{self.name!r} can't be released while its work is running: call term.resign() instead"
            raise ConfigurationError(message, name=self.name, reason="release")
        self._work.exit_block()
        self.stop()
        await self.wait_ended()
        if self.error:
            raise self.error
        return not self.loss

    def stop(self, timeout: float = 0.0) -> None:
        """Start ending the term. The work may finish within `timeout` seconds; a later `stop()` cuts that short."""
        if timeout == 0:
            self._cancel_work()
        if self._ending is None:
            self._ending = asyncio.Event()
            self._start_end(timeout)
        self._changed.notify()

    async def wait_ended(self) -> None:
        """After `stop()`, wait for the release. A cancellation cancels the work, and is raised afterwards."""
        assert self._ending is not None
        await wait_fully(self._ending.wait, on_cancel=self.stop)

    def _start_end(self, timeout: float) -> None:
        start_release(self._settings.store, self._end(timeout)).add_done_callback(self._on_end_done)

    def _on_end_done(self, task: asyncio.Task[object]) -> None:
        assert self._ending is not None
        if task.cancelled() and not self._over:  # a shutdown handler has cancelled all tasks, but the order still holds
            self._start_end(0)
        else:
            self._ending.set()

    async def _end(self, timeout: float) -> None:
        """Finish, cancel, wait, release. Renewal goes on until the work has ended."""
        settings = self._settings
        await self._work.finish(timeout)
        self._cancel_work()
        if not await self._work.wait(settings.ttl):
            self.overran = True
            settings.emit(events.WorkOverran(self.name, settings.kind, self))
            if settings.kind != "job":  # a job must never overlap itself, even if its thread can't be stopped
                self._lose("overrun")
            await self._work.wait()
        if not self.is_valid:  # the event loop was blocked, and the timer hasn't run yet
            self._lose("expired")
        self._over = True
        self.stop_renewing()
        self._deadline.cancel()
        self._changed.notify()
        if self._on_over:
            self._on_over()

        held = clock.now() - self._began
        again = self._queue.leave(self.claim.waiter, held=True)  # the next task's request travels right behind ours
        found = await release(settings, self._store, self.claim, again=again, keep=max(0.0, settings.min_hold - held))
        if not (found or self.loss):
            self.loss = self._loss_error("taken")
        settings.emit(events.Ended(self.name, settings.kind, self, held, self.end_reason, already_lost=not found))

    def _cancel_work(self) -> None:
        ttl, lost = self.claim.ttl, self.loss is not None
        self._work.cancel(timing.grace(ttl, lost=lost), timing.patience(ttl, lost=lost))

    def _check_loop(self) -> None:
        with suppress(RuntimeError):  # no loop is running
            if asyncio.get_running_loop() is self._loop:
                return
        message = f"call this in the event loop that acquired {self.name!r}; in threads, use aioelect.blocking"
        raise ConfigurationError(message, name=self.name, reason="loop")
