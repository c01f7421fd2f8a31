"""`Elector`: lets one copy of a service lead at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Self, TypeVar, Unpack

from aioelect._claim.body import Guard
from aioelect._claim.keeping import Keeper
from aioelect._claim.session import Options, registry_of
from aioelect._claim.term import Term, check_function
from aioelect._claim.timing import Duration
from aioelect._errors import NotHeld, StoreRejected
from aioelect._leadership.background import Participant
from aioelect._leadership.candidacy import Candidacy, Work, run_work
from aioelect._leadership.fitness import Fitness, Ready
from aioelect._leadership.following import Following, Leader, LeaderEvent
from aioelect._leadership.role import RoleStore, StepDownHook, stand_of
from aioelect._stores.opening import open_session
from aioelect._stores.registry import Registry
from aioelect.facts import CandidacyBegan, CandidacyOver, WorkReturned

if TYPE_CHECKING:
    from aioelect._leadership.stall import OnStall
    from aioelect._stores.opening import Client

R = TypeVar("R")


class Elector(Participant[Candidacy]):
    """Let one copy of your service lead at a time. If it stops, another takes over.

    There are four ways to use it: `await run(work)` in a process that does nothing else; `async with running(work)`
    beside an application; `async with lead()` to lead once, in that block; `async with elector` to compete in the
    background and follow the events with `async for`.

    Args:
        redis: your `redis.asyncio.Redis` (also behind Sentinel) or `redis.asyncio.RedisCluster`; or another store, such
            as a `PostgresStore`.
        name: what the copies compete for, such as "scheduler": 1 to 200 bytes, no braces, no control characters.
        ttl: after a crash, another copy takes over within this time; 0.1 s to 24 h. 10 to 30 s suits most
            services.
        finish_limit: how long the current job may take to finish when this copy has to stop. 0 cancels the job at once.
            Default: 8 s, or the ttl if that is shorter.
        info: data that other programs can read while this copy leads, such as its address: a dict of strings, at most
            1024 bytes as JSON.
        weight: 0 to 1000. When nobody leads, copies with a higher weight go first.
        ready: a function, sync or async, that returns whether this copy may lead. It is called at least once a second.
            A leader that is not ready for a whole ttl steps down. An error, or no answer in time, counts as not ready.
        before_step_down: an async function that is called with the term before this copy obeys a `step_down()`. It is
            cancelled after `drain_limit`.
        on_stall: what to do if the event loop is blocked while this copy leads. "report" logs where it is stuck.
            "exit" also ends the process with code 70 before another copy may lead. Neither helps against code that
            holds the GIL.
        renew_interval, renew_deadline, drain_limit, fence_retention, identity, prefix, observers, tokens: as for
            `Lease`.

    All durations are seconds (int or float) or timedelta.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> async with Elector(redis, "scheduler").running(work):  # doctest: +SKIP
        ...     yield
    """

    def __init__(
        self,
        redis: Client,
        name: str,
        *,
        ttl: Duration = 15.0,
        finish_limit: Duration | None = None,
        info: Mapping[str, str] | None = None,
        weight: int = 0,
        ready: Ready | None = None,
        before_step_down: StepDownHook | None = None,
        on_stall: OnStall | None = None,
        **options: Unpack[Options],
    ) -> None:
        super().__init__(name, open_session(redis, name, ttl=ttl, role=True, **options), finish_limit)
        tell = self._session.observers
        if on_stall is not None:
            from aioelect._leadership.stall import StallGuard  # noqa: PLC0415 - few want it

            tell.add(StallGuard(on_stall, tell))
        stand = stand_of(weight, info, self._session.timing)
        store = self._session.store
        registry: Registry | None = getattr(store, "registry", None)
        for what, wanted in (("weight", weight), ("info", info), ("before_step_down", before_step_down)):
            if wanted:
                registry = registry_of(store, what)
        for what, function in (("before_step_down", before_step_down), ("ready", ready)):
            if function is not None:
                check_function(what, function)
        self._role = None if registry is None else RoleStore(store, registry, stand, tell, before_step_down)
        self._session.store = self._role or store
        self._fitness = None if ready is None else Fitness(ready, self._session)

    @property
    def is_leader(self) -> bool:
        """True while this copy leads. It reads only the local clock, and any thread may ask."""
        return self.term is not None

    @property
    def term(self) -> Term | None:
        """The present term; None while this copy doesn't lead."""
        terms = [candidacy.term for candidacy in self._active]
        return next((term for term in terms if term is not None and term.is_leader), None)

    @property
    def is_standing(self) -> bool:
        """True while this copy competes or leads in the background; False if something has ended that."""
        return self._background is not None and not self._background.task.done()

    @property
    def leader(self) -> Leader | None:
        """Who leads, as last heard in the background; None if nobody does, or nothing was heard yet."""
        return None if self._background is None else self._background.leader

    async def run(self, work: Callable[[Term], Awaitable[R] | AsyncIterator[None]]) -> R | None:
        """Run `work(term)` whenever this copy leads, and compete again after every loss and `term.resign()`.

        Returns when the work has returned, or after `stop()`, which lets the current job finish. If you cancel it, the
        work is cancelled at once. The cancellation comes out when the work has ended and another copy may lead.

        Args:
            work: an async function. If it starts something that runs by itself, make it an async generator function
                with one `yield`, like a pytest fixture: start before the `yield`, stop after it.

        Returns:
            What the work returned; None after `stop()`.

        Raises:
            StoreRejected: the store refuses, and has never worked before.
            Exception: what the work raised.
        """
        check_function("work", work)
        self._refuse_if_entered()
        candidacy = Candidacy(self._session, keeps_competing=False)
        try:
            return await self._campaign(candidacy, partial(run_work, work))
        except StoreRejected as error:
            if not candidacy.served:  # the message says what to change, and a long traceback would hide it
                error.__traceback__ = None
            raise

    @asynccontextmanager
    async def running(self, work: Callable[[Term], Awaitable[object] | AsyncIterator[None]]) -> AsyncIterator[Elector]:
        """Compete while the `async with` block runs, and run `work(term)` whenever this copy leads.

        Entering never waits. Leaving lets the current job finish (`finish_limit`), then cancels the work, waits for it,
        and hands over. If you cancel the block, or the wait at its end, the work is cancelled at once. You may enter
        and leave in different tasks.

        If the work raises, the error is logged and counted, and another copy may lead. This one competes again after a
        pause that grows to 5 s, or to the ttl if that is shorter. If the work returns, this copy goes on leading, with
        a WARNING. To start something that runs by itself, pass an async generator function, as for `run()`.

        If the store refuses from the start (a wrong password, a missing right), this copy stops competing, and your
        application goes on. An ERROR in the log, `is_standing` and `aioelect.health` tell you.
        """
        check_function("work", work)
        self._compete(partial(self._lead_on, work))
        async with self._beside_application():
            yield self

    @asynccontextmanager
    async def lead(self) -> AsyncIterator[Term]:
        """Wait until this copy leads, lead while the `async with` block runs, then step down.

        Entering waits as long as it takes; a cancelled call leaves nothing behind. If leadership is lost, the block is
        cancelled, and you get LeaseLost. After `term.resign()` the block may finish its current job. Then it is
        cancelled, and you get no error.

        Raises:
            NotHeld: `stop()` was called before this copy led.
        """
        self._refuse_if_entered()
        candidacy = Candidacy(self._session, keeps_competing=False)
        with self._standing(candidacy):
            keeper = await candidacy.win(partial(self._acquire, candidacy))
            if keeper is None:
                raise self._not_standing()
            with candidacy.leading(keeper):
                async with Guard(keeper) as term:
                    yield term

    async def __aenter__(self) -> Self:
        """Compete in the background; never waits. Follow it with `async for` or `wait_elected()`."""
        self._compete(Keeper.wait_for_quit)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Step down, as on leaving `running()`. The work is what you have started with `term.start_soon()`."""
        await self._leave(exc)

    def __aiter__(self) -> AsyncIterator[LeaderEvent]:
        """Give the present state, then every change. You may have several such loops; leaving one changes nothing."""
        return Following(self._entered())

    async def wait_elected(self) -> Term:
        """Wait until this copy leads. A cancelled call changes nothing.

        Raises:
            NotHeld: the elector was stopped.
            Exception: the error that ended it.
        """
        candidacy = self._entered()
        term = await candidacy.until(lambda: term if (term := candidacy.term) and term.is_leader else None)
        if term is None:
            raise self._not_standing()
        return term

    async def current(self) -> Leader | None:
        """Ask the store who leads; None if nobody does. Waits for one round trip. You need not enter the elector.

        Raises:
            StoreUnavailable: no answer.
            StoreRejected: the store refuses.
            ConfigurationError: the store can't tell.
        """
        from aioelect._leadership.observing import leadership_of  # noqa: PLC0415 - most electors follow, and don't ask

        return (await leadership_of(self._session.store, self._name, "current()")).leader

    # -- shared by run(), running(), lead() and 'async with elector'

    async def _campaign(self, candidacy: Candidacy, work: Callable[[Keeper], Awaitable[R]]) -> R | None:
        with self._standing(candidacy):
            return await candidacy.campaign(partial(self._acquire, candidacy), work)

    async def _lead_on(self, work: Work[object], keeper: Keeper) -> None:
        """Do the work of `running()`. If it returns, go on leading without it."""
        await run_work(work, keeper)
        if keeper.may_begin:  # otherwise the term was asked to end
            self._session.observers(WorkReturned(keeper.info))
            await keeper.wait_for_quit()

    @contextmanager
    def _standing(self, candidacy: Candidacy) -> Iterator[None]:
        tell, who = self._session.observers, (self._name, self._session.identity)
        with self._stops(candidacy):
            tell(CandidacyBegan(*who))
            try:
                yield
            finally:
                tell(CandidacyOver(*who))

    async def _acquire(self, candidacy: Candidacy) -> Keeper:
        """Wait until this copy leads."""

        def acquire() -> Awaitable[Keeper]:  # `ready` may let it begin again, and the store may have served us by then
            served, on_holder = candidacy.served, candidacy.on_holder
            return self._session.acquire(None, candidate=True, served=served, on_holder=on_holder)

        keeper = await (acquire() if self._fitness is None else self._fitness.win(acquire))
        if self._role is not None:
            self._role.watch_for_requests(keeper)
        if self._fitness is not None:
            keeper.start_soon(self._fitness.when_unfit, (keeper.timing.ttl, keeper.quit), watches=True)
        return keeper

    def _compete(self, work: Callable[[Keeper], Awaitable[object]]) -> None:
        candidacy = Candidacy(self._session)
        self._enter(candidacy, partial(self._campaign, candidacy, work))

    def _not_standing(self) -> NotHeld:
        return NotHeld(
            f"this elector was stopped, and no longer competes for {self._name!r}: make another one",
            name=self._name,
        )

    def __repr__(self) -> str:
        return f"<Elector {self._name!r} ttl={self._session.timing.ttl:g} is_leader={self.is_leader}>"
