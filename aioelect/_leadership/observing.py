"""`info()`, `observe()` and `step_down()`, for code that doesn't compete itself."""

from __future__ import annotations

import asyncio
import json
import random
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, TypeVar

from aioelect._claim import clock
from aioelect._claim.names import check_identity, check_name
from aioelect._claim.outage import Outage
from aioelect._claim.session import registry_of
from aioelect._claim.timing import Timing
from aioelect._claim.tries import Campaign, Next
from aioelect._errors import StoreRejected, StoreUnavailable
from aioelect._leadership.following import Leader
from aioelect._stores.opening import open_store
from aioelect._stores.registry import Candidate, Registry, StepDown
from aioelect.facts._log import log
from aioelect.store import Holder, Store, Watch

if TYPE_CHECKING:
    from aioelect._stores.opening import Client

T = TypeVar("T")

_TIMING = Timing.of(15.0)  # for timeouts, and how often to poll without notices


@dataclass(frozen=True, slots=True)
class Leadership:
    """Who leads and who waits at one moment."""

    name: str
    leader: Leader | None  # None: nobody
    since: datetime | None  # when its term began, by the store's clock
    ttl: float | None  # seconds that leadership lasts unless renewed
    remaining: float  # seconds of the ttl that were left; 0.0 if nobody leads
    step_down_asked: bool  # the leader has been asked to step down
    reserved_for: str | None  # nobody leads, and the next term is kept for this candidate for a while
    candidates: tuple[Candidate, ...]  # the copies that wait, one for each process; dead ones drop out


async def info(redis: Client, name: str, *, prefix: str = "aioelect") -> Leadership:
    """Who leads, since when, with which token, for how long; and who waits.

    Waits for one round trip. A cancelled call leaves nothing behind.

    Args:
        redis: a client or a store, as for `Elector`.
        name, prefix: of the election.

    Raises:
        StoreUnavailable: no answer.
        StoreRejected: the store refuses.
        ConfigurationError: an argument is refused, or the store can't tell.

    Examples:
        >>> (await info(redis, "scheduler")).leader  # doctest: +SKIP
    """
    return await leadership_of(open_store(redis, prefix), check_name(name))


async def leadership_of(store: Store, name: str, what: str = "info()") -> Leadership:
    """Do the work of `info()`. `what` names the caller in the error of a store that can't tell."""
    registry = registry_of(store, what)
    record = await _retry_once(lambda: registry.describe(name, limit=_TIMING.response_limit))
    return Leadership(
        name,
        _leader(record.holder, record.info),
        since=None if record.since is None else datetime.fromtimestamp(record.since, UTC),
        ttl=record.ttl,
        remaining=0.0 if record.holder is None else record.holder.remaining or 0.0,
        step_down_asked=record.asked_to_step_down,
        reserved_for=record.reserved_for,
        candidates=record.candidates,
    )


def observe(redis: Client, name: str, *, prefix: str = "aioelect") -> AsyncIterator[Leader | None]:
    """Follow who leads, without competing: the present leader first, then every change; None while nobody leads.

    Uses one subscription for all names, and one request at each change and each ttl. You may cancel the wait for a
    change, and lose nothing. If your loop is slow, it misses whole terms. While the store can't be reached, you get the
    last leader until its ttl is over, then None. The request is repeated for ever.

    Args:
        redis: a client or a store, as for `Elector`.
        name, prefix: of the election.

    Raises:
        StoreRejected: the store refuses, and has never worked before (while iterating).
        ConfigurationError: an argument is refused, or the store can't tell.

    Examples:
        >>> async for leader in observe(redis, "scheduler"):  # doctest: +SKIP
        ...     print(leader.identity if leader else "nobody")
    """
    check_name(name)
    store = open_store(redis, prefix)
    return _Observation(store, registry_of(store, "observe()"), name)


async def step_down(redis: Client, name: str, *, to: str | None = None, prefix: str = "aioelect") -> Leader | None:
    """Ask the present leader to step down, from any process. It does so at once, or after its `before_step_down`.

    Waits for one round trip, not for the leader; `observe()` shows when it has happened. Only an `Elector` reacts, not
    the holder of a lock. The request is for the present term only.

    Args:
        redis: a client or a store, as for `Elector`.
        name, prefix: of the election.
        to: the identity of the copy that the next term is reserved for, for a while; None: whoever is first.

    Returns:
        The leader that was asked; None if nobody leads.

    Raises:
        StoreUnavailable: no answer; the leader may have been asked all the same.
        StoreRejected: the store refuses.
        ConfigurationError: an argument is refused, or this store doesn't support it.

    Examples:
        >>> await step_down(redis, "scheduler", to="pod-b")  # doctest: +SKIP
    """
    check_name(name)
    request = StepDown(None if to is None else check_identity(to))
    registry = registry_of(open_store(redis, prefix), "step_down()")
    holder = await _retry_once(lambda: registry.ask_to_step_down(name, request, limit=_TIMING.response_limit))
    return _leader(holder)


async def _retry_once(question: Callable[[], Awaitable[T]]) -> T:
    try:
        return await question()
    except StoreUnavailable:
        return await question()  # the first request most often fails on a stale connection


def _leader(holder: Holder | None, info: str | None = None) -> Leader | None:
    if holder is None:
        return None
    return Leader(holder.identity, holder.token, holder.id, None if info is None else _unpack_info(info))


def _unpack_info(packed: str) -> dict[str, str]:
    """Unpack a leader's `info`. Leave out anything else that another program may have written."""
    try:
        found = json.loads(packed)
    except ValueError:
        return {}
    if not isinstance(found, dict):
        return {}
    return {field: text for field, text in found.items() if isinstance(text, str)}


class _Observation(AsyncIterator[Leader | None]):
    """The iterator of `observe()`. It waits like a candidate, but only asks who leads."""

    def __init__(self, store: Store, registry: Registry, name: str) -> None:
        self._store = store
        self._registry = registry
        self._name = name
        self._watch: Watch | None = None
        self._campaign = Campaign(_TIMING, clock.now(), until=None, candidate=True)
        self._look_at = 0.0
        self._last_given: tuple[Leader | None, ...] = ()  # the last leader that was given; empty before the first
        self._until = 0.0  # when the leader's claim ends unless it is renewed
        self._outage = Outage(log, name, "an observer", candidate=False)

    async def __anext__(self) -> Leader | None:
        await asyncio.sleep(0)  # a cancellation can arrive even if there is a change
        if self._watch is None:
            self._watch = self._store.watch(self._name)
            # Leaving the `async for` calls nothing here, so the subscription ends with this object.
            weakref.finalize(self, self._watch.close).atexit = False
            await self._watch.ready(_TIMING.response_limit)
        while True:
            if (left := self._look_at - clock.now()) > 0:
                await self._watch.next(left)  # a notice is only a hint, so ask the store
            self._look_at = 0.0  # the notice is used up: if this call is cancelled, the next one has to ask
            seen = await self._look(self._watch)
            if seen != self._last_given:
                self._last_given = seen
                return seen[0]

    async def _look(self, watch: Watch) -> tuple[Leader | None, ...]:
        """Ask the store who leads, and plan the next request. Without an answer, keep the last leader for its ttl."""
        chance = random.random()
        step: Next
        try:
            record = await self._registry.describe(self._name, limit=_TIMING.response_limit)
        except (StoreUnavailable, StoreRejected) as exc:
            now = clock.now()
            if isinstance(exc, StoreRejected):
                self._campaign, step = self._campaign.after_rejected(now, chance, passing=exc.passing)
            else:
                self._campaign, step = self._campaign.after_unavailable(now, chance)
            if step is None:
                raise
            self._look_at = now + step
            self._outage.failed(exc)
            return (None,) if self._last_given and now >= self._until else self._last_given
        now, left = clock.now(), None if record.holder is None else record.holder.remaining
        self._outage.over()
        self._until = now + (left or 0.0)
        self._campaign, step = self._campaign.after_contended(now, left, notices=watch.live, chance=chance)
        assert step is not None
        self._look_at = now + step
        return (_leader(record.holder, record.info),)
