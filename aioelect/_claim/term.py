"""`Term`: what your work may see and do while you hold a lock or lead.

The term's keeper handles what happens rarely: a failed renewal, a loss, child tasks, an early end. See `keeping.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, TypeVarTuple

import anyio

from aioelect._claim import clock, process
from aioelect._claim.loop import running_loop
from aioelect._claim.loss import ended, wrong_loop
from aioelect._claim.names import check_identity, check_key
from aioelect._claim.timing import MAX_TTL, Duration, seconds
from aioelect._errors import ConfigurationError, NotHeld
from aioelect.facts import EndReason, ReleaseOutcome, TermInfo
from aioelect.facts._observers import remember_token
from aioelect.store import Claim

if TYPE_CHECKING:
    from aioelect._claim.body import Body
    from aioelect._claim.keeping import Keeper
    from aioelect._claim.renewing import Renewals
    from aioelect._claim.schedule.rules import Missed, Schedule
    from aioelect._claim.session import Session

Ts = TypeVarTuple("Ts")


def check_function(what: str, function: object) -> None:
    """Raise ConfigurationError now if `function` can't be called, and not when it is needed, perhaps hours later."""
    if asyncio.iscoroutine(function):
        function.close()
        raise ConfigurationError(f"{what} is a coroutine: pass the function itself, not its call", reason=what)
    if not callable(function):
        raise ConfigurationError(f"{what} is a {type(function).__name__}; expected an async function", reason=what)


class Term:
    """Your hold on a lock or on leadership, from the moment that you get it until it ends.

    Only `renew()`, `release()` and the runs of `once()` ask the store. `is_leader`, `is_valid`, `remaining()` and
    `check()` read a local clock. They never wait, and any thread may call them. They are right even just after the
    machine was suspended or the event loop was blocked.

    Examples:
        >>> async with FencedLock(redis, "stock") as term:  # doctest: +SKIP
        ...     await conn.execute("UPDATE stock SET fence_token = $1 WHERE fence_token <= $1", term.token)
        ...     term.check()
    """

    # fmt: off
    __slots__ = (  # slots, since ten thousand terms may be alive at once
        "__weakref__", "_began", "_body", "_claim", "_end_reason", "_keeper", "_leads_until", "_released_at",
        "_renew_at", "_renewal", "_renewals", "_reports_facts", "_sent_at", "_session", "_token", "_valid_until",
    )
    # fmt: on

    def __init__(
        self, session: Session, renewals: Renewals, claim: Claim, token: int, sent_at: float, began: float
    ) -> None:
        self._session = session
        self._renewals = renewals
        self._claim = claim
        self._token = token
        self._began = began
        self._keeper: Keeper | None = None  # made when something unusual happens
        self._body: Body | None = None  # the body of an `async with`
        self._released_at: float | None = None  # when `BaseLock.__aexit__` sent the release
        self._end_reason: EndReason | None = None
        self._reports_facts = False  # whether observers get facts about this term
        self._renewal: asyncio.Task[None] | None = None  # the last one that `renewals` has started
        self._renew_at = sent_at + renewals.timing.interval
        self._prolong(sent_at)

    def _prolong(self, sent_at: float) -> None:
        """Count the deadlines from `sent_at`, the instant before a request was sent that the store has confirmed."""
        timing = self._renewals.timing
        self._sent_at = sent_at
        self._leads_until = sent_at + timing.renew_deadline
        self._valid_until = sent_at + timing.validity

    def _ensure_keeper(self) -> Keeper:
        if running_loop() is not self._renewals.loop:
            raise wrong_loop(self.name)
        return self._keeper or self._session.make_keeper(self)

    @property
    def _workers(self) -> tuple[asyncio.Task[object], ...]:
        if self._keeper is not None:
            return self._keeper._workers
        return () if self._body is None else (self._body.task,)

    @property
    def info(self) -> TermInfo:
        """Name, identity, token, id and ttl, as observers get them. All are safe to show."""
        claim = self._claim
        return TermInfo(claim.name, claim.identity, self._token, claim.id, claim.ttl)

    @property
    def name(self) -> str:
        """The name of the lock or role."""
        return self._claim.name

    @property
    def identity(self) -> str:
        """What this copy is called in logs. Several copies may have the same identity."""
        return self._claim.identity

    @property
    def id(self) -> str:
        """The public id of this term, safe to show."""
        return self._claim.id

    @property
    def token(self) -> int:
        """The fencing token. It is higher than every earlier one of this name. Send it with every write.

        Raises:
            NotHeld: an `AdvisoryLock` without a sequence has none.
        """
        if not self._token:
            raise NotHeld(
                f"{self.name!r} is an advisory lock without fencing tokens: pass sequence=... when you make it",
                name=self.name,
                term_id=self.id,
                reason="tokens",
            )
        remember_token(self._token, self.name, self._session.observers)
        return self._token

    @property
    def permit(self) -> int:
        """The number of this permit of a `Semaphore`, from 0 on, to choose a licence or a GPU by. A lock has 0."""
        return self._claim.permit

    @property
    def is_leader(self) -> bool:
        """True while your work may go on. False once it is cancelled or has ended, and past the renew deadline."""
        return clock.now() < self._leads_until and self._renewals.pid == process.pid

    @property
    def may_begin(self) -> bool:
        """True while you may start another job: this copy leads, and nobody has asked it to stop.

        For loops of your own: `every()` and `once()` end by themselves.

        Examples:
            >>> while term.may_begin and (job := await next_job()):  # doctest: +SKIP
            ...     await run(job)
        """
        return self.is_leader and (self._keeper is None or self._keeper.may_begin)

    @property
    def is_valid(self) -> bool:
        """True while the lock is yours by the clock: a little longer than `is_leader`, so that you can clean up."""
        return self.remaining() > 0.0

    @property
    def end_reason(self) -> EndReason | None:
        """Why the term ended. None until your work has ended, and the lock is released, lost or left to its ttl."""
        return self._end_reason

    def remaining(self) -> float:
        """Seconds until the lock runs out if it isn't renewed; 0.0 if it is not yours, and in a forked child."""
        return max(0.0, self._valid_until - clock.now()) if self._renewals.pid == process.pid else 0.0

    def leads_for(self) -> float:
        """Seconds until your work is stopped if no renewal is confirmed; 0.0 if it may not go on."""
        return max(0.0, self._leads_until - clock.now()) if self._renewals.pid == process.pid else 0.0

    def check(self) -> None:
        """Raise an error if the lock is no longer yours by the clock. Call this before each write.

        Raises:
            LeaseExpired: no renewal was confirmed in time.
            LeaseTaken: the store said that the lock is gone, or that another copy has it.
            NotHeld: you have released the lock.
        """
        if not self.is_valid:
            raise ended(self)

    async def renew(self) -> None:
        """Renew the lock now, and learn from the store whether it is still yours.

        Tries once, and waits for one round trip. A cancelled call loses nothing.

        Raises:
            LeaseLost: the lock is lost. Your work is cancelled, too.
            StoreUnavailable: no answer. Your work goes on, since a later renewal may succeed.
            StoreRejected: the store refuses. Your work goes on, too.
            NotHeld: you have released the lock.
        """
        if not await self._ensure_keeper().renew():
            raise ended(self)

    async def release(self) -> ReleaseOutcome:
        """Release the lock now. Tasks of `start_soon()` are stopped and awaited first. Safe to repeat.

        Waits at most 2 s for the store's answer. A cancellation comes out after that.

        Returns:
            What became of the lock. `ALREADY_LOST` means that it had run out while your work went on.
        """
        return await self._ensure_keeper().release()

    def resign(self) -> None:
        """End this term on purpose. Never waits.

        An elector's work may finish its current job, within `finish_limit`: the present step of `every()` or `once()`,
        or all of the work if it has no steps. Then it is cancelled, and another copy may lead. This copy competes again
        after a renew interval, 5 s at most. Work under a lock is cancelled at once.
        """
        self._ensure_keeper().quit()

    def hand_over(self, to: str, *, within: Duration | None = None) -> None:
        """Resign, and reserve the next term for a copy that waits. After a while any copy may have it.

        Never waits. The work ends first, as after `resign()`, and the time counts from then. Versions of aioelect that
        know no reservations ignore them.

        Args:
            to: the identity of that copy, as `info()` lists it.
            within: seconds for which the term is reserved; default: a renew interval, 5 s at most.

        Raises:
            ConfigurationError: an argument is refused, or this store can't reserve a term.

        Examples:
            >>> term.hand_over("pod-b")  # doctest: +SKIP
        """
        pause = self._renewals.timing.resign_pause()
        reserved = pause if within is None else seconds("within", within, least=0.001, most=MAX_TTL)
        hand_over = self._session.registry("hand_over()").hand_over
        self._ensure_keeper().quit(partial(hand_over, to=check_identity(to), within=reserved))

    def start_soon(self, function: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        """Start `function(*args)` as a task that ends with the term. Never waits.

        The task is cancelled and awaited when your work has ended. If the term ends on purpose, the task may finish its
        current job, as the work may. If a task raises, the term ends, and the first error comes out unchanged where you
        hold the term. After the end of the term nothing is started.
        """
        check_function("function", function)
        self._ensure_keeper().start_soon(function, args)

    def every(
        self,
        interval: Duration,
        *,
        jitter: Duration = 0.0,
        immediately: bool = True,
        missed: Missed = "skip",
    ) -> AsyncIterator[None]:
        """Loop every `interval` seconds while this copy leads. The loop ends when somebody asks this copy to stop.

        A step that has begun may finish, within the elector's `finish_limit`. Between two steps the loop ends at once.

        A late step doesn't delay the steps after it, and neither does jitter. You may cancel the wait for a step, and
        lose nothing.

        Args:
            interval: seconds or timedelta, at least 1 ms.
            jitter: delays each step by a random time up to this; at most `interval`.
            immediately: True: the first step comes at once; False: after one interval.
            missed: what to do with steps that fell due while your code ran: "skip" leaves them out, "catch_up" runs
                them one after the other.

        Raises:
            ConfigurationError: an argument is refused.
        """
        # Imported here, since most terms have no schedule.
        from aioelect._claim.schedule.periodic import Ticks  # noqa: PLC0415
        from aioelect._claim.schedule.rules import StepTimes  # noqa: PLC0415

        return Ticks(self._ensure_keeper(), StepTimes.of(interval, jitter, missed), immediately=immediately)

    def once(
        self,
        schedule: Schedule | Duration,
        *,
        key: str | None = None,
        missed: Missed = "skip",
        begin: datetime | None = None,
        wait: bool = True,
    ) -> AsyncIterator[datetime]:
        """Loop over the runs of a schedule, each when it is due and once for all copies.

        The loop gives the time of each run, in the schedule's time zone. A run is finished when your code comes back to
        the loop. The store records that, and no later leader repeats the run, whatever its clock says. If the leader
        dies, loses leadership, raises, or leaves the loop during a run, the next leader repeats it. If nothing is
        recorded yet, the schedule begins now. If somebody asks this copy to stop, the current run may finish, like a
        step of `every()`.

        You may cancel the wait for a run, and lose nothing: a finished run is recorded all the same.

        Args:
            schedule: `Daily(...)`, `Interval(...)`, `Cron(...)`, anything with their methods, or the seconds of an
                interval.
            key: the name under which finished runs are recorded; default: the schedule itself. If two jobs have the
                same schedule, give each a key.
            missed: if several runs are overdue, "skip" gives only the latest, "catch_up" each of them, in order.
            begin: a datetime with a time zone: where the schedule begins if nothing is recorded yet; default: now.
            wait: False: end the loop when no run is due, and don't wait for the next.

        Raises:
            ConfigurationError: an argument is refused, or this store can't record runs.
            StoreRejected: the store refuses to record a run (in the loop).

        Examples:
            >>> async for day in term.once(Daily("03:00", ZoneInfo("Europe/Berlin"))):  # doctest: +SKIP
            ...     await clean_up(day)
        """
        # Imported here, as in `every()`.
        from aioelect._claim.schedule.periodic import Runs  # noqa: PLC0415
        from aioelect._claim.schedule.rules import as_schedule, check_begin, check_missed, name_of  # noqa: PLC0415

        found = as_schedule(schedule)
        name = check_key(name_of(found) if key is None else key)
        missed, begin = check_missed(missed), check_begin(begin)
        mark = partial(self._session.registry("once()").mark, self._claim, name)
        return Runs(self._ensure_keeper(), mark, found, name, missed, begin, wait=wait)

    @contextmanager
    def cleanup(self) -> Iterator[None]:
        """Let clean-up in this `with` block finish when your work is cancelled, while the lock is yours.

        The lock is renewed meanwhile. After the drain limit the block is cancelled all the same.
        """
        loop = asyncio.get_running_loop()
        until = clock.now() + self._renewals.timing.drain
        scope = anyio.CancelScope(shield=True)
        timer: asyncio.TimerHandle | None = None

        def look() -> None:
            nonlocal timer
            left = min(self.remaining(), until - clock.now())
            if left > 0:
                timer = loop.call_later(left, look)
            else:
                scope.cancel()

        with scope:
            look()
            try:
                yield
            finally:
                if timer is not None:
                    timer.cancel()

    def __repr__(self) -> str:
        return (
            f"<Term {self.name!r} identity={self.identity!r} token={self._token} id={self.id} "
            f"remaining={self.remaining():.3f}>"
        )
