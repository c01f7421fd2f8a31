"""`Participant`: what `Elector` and `Partitions` have in common."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Generic, Protocol, TypeVar

from aioelect import facts
from aioelect._claim.loop import running_loop, spawn, wait_shielded
from aioelect._claim.session import Session
from aioelect._claim.timing import Duration
from aioelect._errors import ConfigurationError, StoreError
from aioelect._leadership.task_groups import WorkTask


class Activity(Protocol):
    """What a participant does in one event loop: a candidacy, or a membership in a group."""

    loop: asyncio.AbstractEventLoop
    task: asyncio.Task[Exception | None]  # set if it runs in the background; returns the error that has ended it

    def stop(self, *, at_once: bool = False) -> None:
        """Begin nothing new. The current job may finish, unless `at_once`. Never waits, safe to repeat."""


A = TypeVar("A", bound=Activity)


class Participant(Generic[A]):
    """Runs in the background of an application until it is left, and obeys `stop()`."""

    def __init__(self, name: str, session: Session, finish_limit: Duration | None) -> None:
        self._name = name
        self._session = session
        session.timing = session.timing.for_a_role(finish_limit)
        self._health = HealthState()
        session.observers.add(self._health)
        self._background: A | None = None
        # All of them: one object may be used in several event loops. A tuple, since other threads read it.
        self._active: tuple[A, ...] = ()
        self._stopped_in: weakref.ref[asyncio.AbstractEventLoop] | None = None

    def stop(self) -> None:
        """Take no more part, and hand over what this copy holds: for signal handlers. Never waits, safe to repeat.

        The current jobs may finish (`finish_limit`). Then the work is cancelled, and other copies take over when it has
        ended. After that `run()` returns None. This object never takes part again in this event loop, even if `run()`
        comes after `stop()`.

        Examples:
            >>> asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, elector.stop)  # doctest: +SKIP
        """
        loop = running_loop()
        if loop is None:
            raise ConfigurationError(
                "stop() was called outside of the event loop: pass it to loop.call_soon_threadsafe()",
                name=self._name,
                reason="thread",
            )
        self._stopped_in = weakref.ref(loop)
        for activity in self._active:
            if activity.loop is loop:
                activity.stop()

    @contextmanager
    def _stops(self, activity: A) -> Iterator[None]:
        """Let `stop()` end an activity in this `with` block, also if it was called before."""
        self._active += (activity,)
        if self._stopped_in is not None and self._stopped_in() is activity.loop:
            activity.stop()
        try:
            yield
        finally:
            self._active = tuple(other for other in self._active if other is not activity)

    # -- in the background: in a task, so that an `async with` around it may be entered and left in different tasks

    def _refuse_if_entered(self) -> None:
        if self._background is not None and not self._background.loop.is_closed():
            raise ConfigurationError(f"{self!r} is running already: make another one", name=self._name)

    def _entered(self) -> A:
        if self._background is None:
            raise ConfigurationError(f"{self!r} is not running: enter it first, with 'async with'", name=self._name)
        return self._background

    def _enter(self, activity: A, work: Callable[[], Awaitable[object]]) -> None:
        self._refuse_if_entered()
        activity.task = spawn(self._run(work), f"work for {self._name}", WorkTask)
        self._background = activity

    async def _run(self, work: Callable[[], Awaitable[object]]) -> Exception | None:
        """Return the error that has ended the work, since several may wait for it."""
        with suppress(asyncio.CancelledError):  # only if the event loop is being closed
            try:
                await work()
            except Exception as exc:  # noqa: BLE001 - whoever waits raises it
                self._session.observers(facts.CandidacyFailed(self._name, self._session.identity, exc))
                return exc
        return None

    async def _leave(self, error: BaseException | None) -> None:
        """Stop, wait until the work has ended and its claims are released, then raise the error that had ended it.

        `error` is the exception with which the caller leaves its block. The work may finish its current job, unless
        the caller is cancelled or `error` is a cancellation.
        """
        activity = self._entered()
        activity.stop(at_once=not isinstance(error, Exception | None))
        try:
            await asyncio.wait({activity.task})
        except asyncio.CancelledError:
            activity.stop(at_once=True)
            await wait_shielded(activity.task)
            raise
        finally:
            self._background = None
        failure = activity.task.result()
        if failure is not None and failure is not error:
            if error is None:
                raise failure
            error.add_note(f"{self!r} had ended, too: {failure!r}")

    def _beside_application(self) -> AsyncExitStack:
        """Leave at the end of this `async with` block. If the store had refused, the application goes on.

        Not an async generator: if the event loop ends inside the block, asyncio closes all of them at the same time,
        and logs an error if one waits for another.
        """

        async def leave(_: object, error: BaseException | None, __: object) -> None:
            with suppress(*([] if error else [StoreError])):  # it was logged when it happened
                await self._leave(error)

        stack = AsyncExitStack()
        stack.push_async_exit(leave)
        return stack


class HealthState:
    """The state of an elector or of partitions for health checks, collected from facts.

    It is written in the event loop and read in any thread, so no field depends on another.
    """

    died: Exception | None = None  # what ended the candidacy
    unreachable: str | None = None  # why the store gives no usable answer
    doubtful: str | None = None  # why the last renewal failed
    unfit: str | None = None
    overruns: frozenset[str] = frozenset()  # ids of terms whose cancelled work runs on after the drain limit

    def __call__(self, fact: facts.Fact, /) -> None:
        """Update from a fact."""
        match fact:
            case facts.CandidacyBegan():
                self.died = None
            case facts.CandidacyFailed(error=error):
                self.died = error
            case facts.TermBegan():
                self.unreachable = self.doubtful = None
            case facts.StoreFailing(cause=cause):
                self.unreachable = cause
            case facts.StoreRecovered() | facts.CandidacyOver():
                self.unreachable = None
            case facts.RenewalFailed(cause=cause):
                self.doubtful = cause
            case facts.RenewalRecovered() | facts.TermStopped():
                self.doubtful = None
            case facts.FitnessChanged(fit=fit, cause=cause):
                self.unfit = None if fit else cause
                self.unreachable = None  # the acquisition that would tell the end of an outage is over
            case facts.DrainOverrun(term=term):
                self.overruns |= {term.id}
            case facts.TermOver(term=term):
                self.overruns -= {term.id}
