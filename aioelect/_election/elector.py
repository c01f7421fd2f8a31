"""`Elector`: one instance of a service leads at a time."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import TracebackType
from typing import Self, TypeVar

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.campaign import Campaign, call_work
from aioelect._core.service import Runner
from aioelect._core.settings import Settings, TokenSource
from aioelect._core.term import LockTerm
from aioelect._election import observe as _leader
from aioelect._election.observe import Leader, LeaderChanged, TermEnded, TermStarted
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.log import logger
from aioelect._util.tasks import spawn
from aioelect._util.validation import Duration
from aioelect.errors import ConfigurationError, NotHeld
from aioelect.events import Listener
from aioelect.health import Health

R = TypeVar("R")


class Elector:
    """Lets one instance of your service lead at a time. If it stops, another takes over.

    Use `run(work)` in a process that does nothing else, `running(work)` beside an application, `lead()` to lead once,
    or `async with` and `async for` to follow the events. One object does one of these at a time. The model is etcd's
    `concurrency.Election`. Durations are seconds or timedelta.

    Args:
        ttl: after a crash, another instance takes over within this time, 0.1 s to 24 h. 10 to 30 s suits most services.
        shutdown_timeout: how long the job in hand may take to finish when the leader has to stop. 0 cancels it at once.
            Default: 8 s, or the ttl if that is shorter.
        metadata: what others can read while this instance leads, such as its address; at most 1024 bytes as JSON.
        store, name, identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> async def work(term: Term) -> None:
        ...     async for _ in term.every(5):
        ...         pass  # look for due jobs
        >>> async with Elector(redis, "scheduler").running(work) as elector:
        ...     term = await elector.wait_elected()
        ...     print(elector.is_leader)
        True
    """

    def __init__(
        self,
        store: StoreLike,
        name: str,
        *,
        ttl: Duration = 15.0,
        shutdown_timeout: Duration | None = None,
        metadata: Mapping[str, str] | None = None,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        self._settings = make_settings(
            store,
            name,
            "election",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            metadata=_leader.encode_metadata({} if metadata is None else metadata),
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        self._runner = Runner(name)
        self._campaign = Campaign(self._settings)
        self._feed: _Feed | None = None

    def __repr__(self) -> str:
        return f"<Elector {self._settings.name!r} ttl={self._settings.ttl:g} is_leader={self.is_leader}>"

    @property
    def is_leader(self) -> bool:
        """True while this instance has a valid term. It reads only the local clock, and any thread may ask."""
        return self.term is not None

    @property
    def term(self) -> Term | None:
        """The present term, or None while this instance doesn't lead."""
        term = self._campaign.term
        return term if term and term.is_valid else None

    def health(self) -> Health:
        """Return the state for liveness and readiness probes. It does no I/O, and any thread may ask."""
        campaigning, term = self._runner.is_active, self._campaign.term
        problems = []
        if error := self._runner.error:
            problems.append(f"an error has ended the elector: {error}")
        if term and term.overran:
            problems.append("the work is still running a ttl after it was cancelled")
        live = not problems
        if not campaigning:
            problems.append("the elector is not running")
        elif error := term.renewal_error if term else self._campaign.retry.error:
            problems.append(f"the last request to the store failed: {error.reason}")
        return Health(live, not problems, self.is_leader, campaigning, tuple(problems))

    async def run(self, work: Callable[[Term], Awaitable[R] | AsyncIterator[None]]) -> R | None:
        """Run `work(term)` whenever this instance leads, and campaign again after a loss or `term.resign()`.

        Cancelling this cancels the work at once. The cancellation is raised after the work has ended and the lock has
        been released. A `StaleToken` from the work counts as a loss.

        Args:
            work: an async function. To start something that runs by itself, pass an async generator function with one
                `yield`, like a pytest fixture: start before the `yield`, and stop after it.

        Returns:
            What the work returned, or None after `stop()`.

        Raises:
            StoreRejected: the store refuses, and has never answered this call.
            Exception: what the work raised.
        """
        validation.function("work", work)
        campaign = Campaign(self._settings)
        with self._runner.active(campaign.stop):
            self._campaign = campaign
            return await campaign.run(partial(self._work, work), forever=False)

    @asynccontextmanager
    async def running(self, work: Callable[[Term], Awaitable[object] | AsyncIterator[None]]) -> AsyncIterator[Self]:
        """Campaign in the background during an `async with` block, and run `work(term)` whenever this instance leads.

        Entering never waits. Leaving gives the work `shutdown_timeout` to finish, cancels it, waits for it, and
        releases. A cancellation skips the first of these steps. You may enter and leave in different tasks.

        If the work raises, that is logged, and this instance campaigns again after a pause of up to 5 s. If it returns,
        this instance keeps leading, with a warning. If the store refuses from the start, the campaign ends and your
        application goes on; the log and `health()` say why.
        """
        validation.function("work", work)

        async def keep_leading(term: LockTerm) -> None:
            await self._work(work, term)
            if not term.stopping:
                logger.warning("%s: the work has returned, but this instance keeps leading", term.name)
                await term.wait_stopping()

        self._start(keep_leading)
        async with self._runner.leaving():
            yield self

    @asynccontextmanager
    async def lead(self) -> AsyncIterator[Term]:
        """Wait until this instance leads, and lead during an `async with` block, which works like that of a lock.

        After `stop()` or `term.resign()`, the block has `shutdown_timeout` to finish. Then it is cancelled, and ends
        without an error.

        Raises:
            LeaseLost: leadership was lost, and the block was cancelled.
            NotHeld: `stop()` was called before this instance led.
            StoreRejected: as for `run()`.
        """
        campaign = Campaign(self._settings)
        with self._runner.active(campaign.stop), campaign.reported():
            self._campaign = campaign
            term = await campaign.win()
            if term is None:
                raise self._stopped()
            with campaign.leading(term):
                async with AsyncExitStack() as stack:
                    term.enter_block()
                    stack.push_async_exit(lambda _type, error, _traceback: term.exit_block(error))
                    term.start_soon(_leader.obey_step_down, self._settings, term)
                    yield term

    async def __aenter__(self) -> Self:
        """Campaign in the background, without waiting. Follow it with `async for` or `wait_elected()`."""
        self._start(partial(self._work, LockTerm.wait_stopping))
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Resign, as on leaving `running()`. The work is what you have started with `term.start_soon()`."""
        await self._runner.leave(exc)

    def __aiter__(self) -> AsyncIterator[TermStarted | TermEnded | LeaderChanged]:
        """Give the present state, then each change, until the elector stops. Cancelling a wait loses nothing.

        Nothing is queued, so a slow loop may miss whole terms. But each `TermStarted` is followed by its `TermEnded`.
        """
        return _Events(self._entered())

    async def wait_elected(self) -> Term:
        """Wait until this instance leads, within `running()` or `async with`. Cancelling this changes nothing.

        Raises:
            NotHeld: the elector was stopped.
            StoreRejected: the store's refusal has ended the campaign.
        """
        feed = self._entered()
        while (term := self.term) is None:
            if not await feed.wait():
                raise self._stopped()
        return term

    def stop(self) -> None:
        """Stop campaigning, and resign. It never waits and is safe to repeat, so it suits `loop.add_signal_handler`.

        The work has `shutdown_timeout` to finish. This object won't campaign again in this event loop.

        Raises:
            ConfigurationError: called outside the event loop.
        """
        self._runner.stop()

    async def leader(self) -> Leader | None:
        """Ask the store who leads, without campaigning. None if nobody does.

        Raises:
            StoreError: the store didn't answer, or refused.
        """
        return await _leader.read_leader(self._settings)

    def observe(self) -> AsyncGenerator[Leader | None, None]:
        """Give the present leader and then each change, without campaigning. None while nobody leads.

        A slow loop may miss whole terms. If the store stops answering, you get None once the leader's ttl is over.
        Cancelling a wait ends the generator.

        Raises:
            StoreRejected: the store refuses, and has never answered this call.
        """
        return _leader.observe(self._settings)

    async def request_step_down(self) -> Leader | None:
        """Ask the present leader to resign, from any process, without waiting for it to do so.

        Returns:
            The leader that was asked, or None if nobody leads.

        Raises:
            StoreError: the store didn't answer, or refused. As after a cancellation, the request may still arrive.
            ConfigurationError: the store keeps no records.
        """
        return await _leader.request_step_down(self._settings)

    async def _work(self, work: Callable[[LockTerm], Awaitable[R] | AsyncIterator[None]], term: LockTerm) -> R | None:
        term.start_soon(_leader.obey_step_down, self._settings, term)
        return await call_work(work, term)

    def _start(self, work: Callable[[LockTerm], Awaitable[object]]) -> None:
        campaign = Campaign(self._settings)
        task = self._runner.start(partial(campaign.run, work, forever=True), campaign.stop)
        self._campaign = campaign
        self._feed = _Feed(self._settings, campaign, self._runner, task)

    def _entered(self) -> "_Feed":
        if self._feed is None:
            raise ConfigurationError(f"{self!r} is not running in the background: enter it with `async with` first")
        return self._feed

    def _stopped(self) -> NotHeld:
        return NotHeld(f"the elector of {self._settings.name!r} was stopped", name=self._settings.name)


class _Feed:
    """The changing state of a campaign in the background."""

    def __init__(self, settings: Settings, campaign: Campaign, runner: Runner, task: asyncio.Task[None]) -> None:
        self.campaign = campaign
        self.leader: Leader | None = None
        self._settings = settings
        self._runner = runner
        self._task = task
        self._observer: asyncio.Task[None] | None = None
        task.add_done_callback(self._close)

    def observe_leader(self) -> None:
        """Keep `leader` up to date. That takes requests, so it begins only when somebody wants to know."""
        if self._observer is None and not self._task.done():
            self._observer = spawn(self._observe())

    async def wait(self) -> bool:
        """Wait for a change. If the campaign is over, raise what has ended it, or return False."""
        if not self._task.done():
            return await self.campaign.changed.wait()
        if self._runner.error:
            raise self._runner.error
        return False

    async def _observe(self) -> None:
        async for leader in _leader.observe(self._settings, reached=True):
            self.leader = leader
            self.campaign.changed.notify()

    def _close(self, _: object) -> None:
        if self._observer:
            self._observer.cancel()
        self.campaign.changed.notify()


class _Events(AsyncIterator[TermStarted | TermEnded | LeaderChanged]):
    """Each step compares the present state with what it has reported, so nothing piles up for a slow consumer."""

    def __init__(self, feed: _Feed) -> None:
        self._feed = feed
        self._term: LockTerm | None = None
        self._leader: Leader | None = None
        feed.observe_leader()

    async def __anext__(self) -> TermStarted | TermEnded | LeaderChanged:
        while True:
            term = self._feed.campaign.term
            # After a loss, don't wait for the release: while it gets no answer, another instance may begin to lead.
            if self._term and (self._term is not term or (self._term.loss and self._term.is_over)):
                ended, self._term = self._term, None
                return TermEnded(ended, ended.end_reason)
            if term and not self._term and not term.stopping:
                self._term = term
                return TermStarted(term)
            if self._leader != self._feed.leader:
                self._leader = self._feed.leader
                return LeaderChanged(self._leader)
            if not await self._feed.wait():
                raise StopAsyncIteration
