"""`Elector`: one instance of a service leads at a time."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import TracebackType
from typing import Self, TypeVar

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.admission import Priority
from aioelect._core.campaign import Campaign, call_work
from aioelect._core.service import Service
from aioelect._core.settings import TokenSource
from aioelect._core.term import LockTerm
from aioelect._election.events import Events, Feed, LeaderChanged, TermEnded, TermStarted
from aioelect._election.leader import Leader, encode_metadata, obey_step_down, observe, read_leader, request_step_down
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.log import logger
from aioelect._util.validation import Duration
from aioelect.errors import NotHeld, UsageError
from aioelect.events import Listener

R = TypeVar("R")


class Elector(Service):
    """Lets one instance of your service lead at a time. If it stops, another takes over.

    Use `run(work)` in a process that does nothing else, `running(work)` beside an application, `lead()` to lead once,
    or `async with` and `async for` to follow the events. One object does one of these at a time. The model is etcd's
    `concurrency.Election`. Durations are seconds or timedelta.

    Args:
        ttl: after a crash, another instance takes over within this time, 0.1 s to 24 h. 10 to 30 s suits most services.
        shutdown_timeout: the grace period for work in progress when the leader has to stop. 0 cancels it at once.
            Default: 8 s, or the ttl if that is shorter.
        metadata: what others can read while this instance leads, such as its address; at most 1024 bytes as JSON.
        store, name, identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is invalid.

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
        settings = make_settings(
            store,
            name,
            "election",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            metadata=encode_metadata({} if metadata is None else metadata),
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            announce=True,
            priority=Priority.LEADERSHIP,
        )
        super().__init__(settings)
        self._feed: Feed | None = None

    def __repr__(self) -> str:
        return f"<Elector {self._settings.name!r} ttl={self._settings.ttl:g} is_leader={self.is_leader}>"

    @property
    def is_leader(self) -> bool:
        """True while this instance has a valid term. It reads only the local clock, and any thread may ask."""
        return self.term is not None

    @property
    def term(self) -> Term | None:
        """The current term, or None while this instance doesn't lead."""
        return next((term for term in self._terms() if term.is_valid), None)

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
            StoreRejected: the first request failed permanently, for example because of bad credentials.
            Exception: what the work raised.
        """
        validation.function("work", work)
        campaign = Campaign(self._settings)
        return await self._run(campaign, partial(campaign.run, partial(self._work, work), forever=False))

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

        self._start_campaign(keep_leading)
        async with self._stop_on_exit():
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
        with self._active(campaign), campaign.reported():
            term = await campaign.win()
            if term is None:
                raise self._not_held()
            with campaign.leading(term):
                async with AsyncExitStack() as stack:
                    term.enter_block()
                    stack.push_async_exit(lambda _type, error, _traceback: term.exit_block(error))
                    term.start_soon(obey_step_down, self._settings, term)
                    yield term

    async def __aenter__(self) -> Self:
        """Campaign in the background, without waiting. Follow it with `async for` or `wait_elected()`."""
        self._start_campaign(partial(self._work, LockTerm.wait_stopping))
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Resign, as on leaving `running()`. The work is what you have started with `term.start_soon()`."""
        await self._stop_and_wait(exc)

    def __aiter__(self) -> AsyncIterator[TermStarted | TermEnded | LeaderChanged]:
        """Give the current state, then each change, until the elector stops. Cancelling a wait loses nothing.

        Nothing is queued, so a slow loop may miss whole terms. But each `TermStarted` is followed by its `TermEnded`.
        """
        return Events(self._entered())

    async def wait_elected(self) -> Term:
        """Wait until this instance leads, within `running()` or `async with`. Cancelling this changes nothing.

        Raises:
            NotHeld: the elector was stopped.
            StoreRejected: the first request failed permanently, which has ended the campaign.
        """
        feed = self._entered()
        while (term := self.term) is None:
            if not await feed.wait():
                raise self._not_held()
        return term

    async def leader(self) -> Leader | None:
        """Ask the store who leads, without campaigning. None if nobody does.

        Raises:
            StoreError: the store didn't answer, or rejected the request.
        """
        return await read_leader(self._settings)

    def observe(self) -> AsyncGenerator[Leader | None, None]:
        """Give the current leader and then each change, without campaigning. None while nobody leads.

        A slow loop may miss whole terms. If the store stops answering, you get None once the leader's ttl is over.
        Cancelling a wait ends the generator.

        Raises:
            StoreRejected: the first request failed permanently, for example because of bad credentials.
        """
        return observe(self._settings)

    async def request_step_down(self) -> Leader | None:
        """Ask the current leader to resign, from any process, without waiting for it to do so.

        Returns:
            The leader that was asked, or None if nobody leads.

        Raises:
            StoreError: the store didn't answer, or rejected the request. As after a cancellation, the request may
                still arrive.
            ConfigurationError: the store keeps no records.
        """
        return await request_step_down(self._settings)

    async def _work(self, work: Callable[[LockTerm], Awaitable[R] | AsyncIterator[None]], term: LockTerm) -> R | None:
        term.start_soon(obey_step_down, self._settings, term)
        return await call_work(work, term)

    def _start_campaign(self, work: Callable[[LockTerm], Awaitable[object]]) -> None:
        campaign = Campaign(self._settings)
        task = self._start(campaign, partial(campaign.run, work, forever=True))
        self._feed = Feed(self._settings, campaign, task)

    def _entered(self) -> Feed:
        if self._feed is None:
            raise UsageError(f"{self!r} is not running in the background: enter it with `async with` first")
        return self._feed

    def _not_held(self) -> NotHeld:
        return NotHeld(f"the elector of {self._settings.name!r} was stopped", name=self._settings.name)
