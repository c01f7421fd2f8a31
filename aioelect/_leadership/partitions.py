"""`Partitions`: the parts of one job, shared by all processes that take part. Each part has one consumer at a time.

Each partition has its own claim and its own `Candidacy`. A member starts and stops them as `members.py` decides. It
reports a partition as held until the consumer has ended and the claim is released. If a consumer overruns the drain
limit, its claim is left to its ttl, and the member takes no more partitions until that consumer has ended.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Unpack

import anyio

from aioelect._claim import clock
from aioelect._claim.keeping import Keeper
from aioelect._claim.loop import spawn
from aioelect._claim.names import check_name
from aioelect._claim.outage import Outage
from aioelect._claim.session import Options, Session
from aioelect._claim.term import Term, check_function
from aioelect._claim.timing import EXPIRY_LAG, RELEASE_LIMIT, Duration
from aioelect._errors import ConfigurationError, NotAcquired, StoreError, StoreRejected, reason_of
from aioelect._leadership.background import HealthState, Participant
from aioelect._leadership.candidacy import Candidacy, run_work
from aioelect._leadership.members import decide, quotas
from aioelect._leadership.task_groups import WorkTask
from aioelect._stores.opening import open_session
from aioelect._stores.registry import MAX_PARTITIONS, Member
from aioelect.facts import StoreFailed
from aioelect.store import Watch

if TYPE_CHECKING:
    from aioelect._stores.opening import Client

_MOST_ROUNDS = 20  # at most, in a renew interval or a second, whichever is shorter
_SETTLING = 1.8  # renew intervals after the last change of the quotas: by then every member has reported


@dataclass(frozen=True, slots=True)
class Partition:
    """One partition that this process works on: its number, from 0 on, and its term.

    Examples:
        >>> async def consume(partition: Partition) -> None:
        ...     print(partition.number, partition.term.token)
    """

    number: int
    term: Term


_Consume = Callable[[Partition], Awaitable[object] | AsyncIterator[None]]


class Partitions(Participant["_Membership"]):
    """A job in `count` partitions, shared fairly by all processes that take part.

    Each partition has one consumer at a time, with a task, a lock (named "orders:0", "orders:1" and so on) and a token
    of its own. A process that joins gets its share within a few moments. One that leaves hands over at once. The
    partitions of one that crashed move after a ttl. Only partitions that must move do, each when its consumer has
    ended. In the end, nobody has more than count/processes, rounded up.

    Args:
        redis: your `redis.asyncio.Redis` (also behind Sentinel) or `redis.asyncio.RedisCluster`; or a `ReplicatedStore`
            or `EtcdStore`.
        name: what the job is called: 1 to 200 bytes with the number, no braces, no control characters.
        count: how many partitions there are, 1 to 1024; the same in every process.
        ttl: after a crash, other copies take over the partitions within this time.
        finish_limit: how long a consumer may take to finish its current job when it has to stop. Default: 8 s, or the
            ttl if that is shorter.
        renew_interval, renew_deadline, drain_limit, fence_retention, identity, prefix, observers, tokens: as for
            `Lease`, for each partition.

    Raises:
        ConfigurationError: an argument is refused, or the store doesn't support it: PostgreSQL and a quorum don't.

    Examples:
        >>> await Partitions(redis, "orders", count=64).run(consume)  # doctest: +SKIP
    """

    def __init__(
        self,
        redis: Client,
        name: str,
        *,
        count: int,
        ttl: Duration = 15.0,
        finish_limit: Duration | None = None,
        **options: Unpack[Options],
    ) -> None:
        if type(count) is not int or not 1 <= count <= MAX_PARTITIONS:
            raise ConfigurationError(f"count={count!r}; expected a number from 1 to {MAX_PARTITIONS}", reason="count")
        check_name(name)
        check_name(f"{name}:{count - 1}")
        first = open_session(redis, f"{name}:0", ttl=ttl, role=True, **options)
        first.registry("Partitions")  # refuses a store that has none
        super().__init__(name, first, finish_limit)
        self._sessions = (first, *(first.named(f"{name}:{number}") for number in range(1, count)))

    @property
    def held(self) -> tuple[Partition, ...]:
        """The partitions that this process may work on now. Never waits."""
        serving = {} if self._background is None else self._background.serving.copy()
        terms = ((number, serving[number].term) for number in sorted(serving))
        return tuple(Partition(number, term) for number, term in terms if term is not None and term.is_leader)

    @property
    def members(self) -> tuple[str, ...]:
        """The identities of all processes that take part, as heard once in a renew interval; empty at first."""
        members = () if self._background is None else self._background.members
        return tuple(sorted(member.identity for member in members))

    @property
    def is_taking_part(self) -> bool:
        """True while this process takes part; False once something has ended that. For health checks."""
        return self._background is not None and not self._background.task.done()

    async def run(self, consume: _Consume) -> None:
        """Take part, and run `consume(partition)` for each partition that this process gets.

        Returns after `stop()`, which lets the current jobs finish. If you cancel it, they are cancelled at once. The
        cancellation comes out when all consumers have ended and their partitions are free.

        If a consumer raises, only its partition is affected: the error is logged, and told to the observers
        (`WorkFailed`). The partition is taken again after a pause that grows (at most ttl or 5 s). A consumer that
        returns, or resigns, is started again after a renew interval. To end everything, call `stop()`.

        Raises:
            StoreRejected: the store refuses, and has never worked before.
            ConfigurationError: `consume` is not an async function.
        """
        async with self.running(consume):
            task = self._entered().task
            await asyncio.wait({task})
            if (failure := task.result()) is not None:
                raise failure

    @asynccontextmanager
    async def running(self, consume: _Consume) -> AsyncIterator[Partitions]:
        """Take part while the `async with` block runs, as `run()` does.

        Entering never waits. Leaving stops all consumers and waits for them. Other processes get each partition as soon
        as it is free. You may enter and leave in different tasks. If an error ends it all, that is logged, and
        `is_taking_part` is False.
        """
        check_function("consume", consume)
        membership = _Membership(self._name, self._sessions, consume, self._health)
        with self._stops(membership):
            self._enter(membership, membership.take_part)
            async with self._beside_application():
                yield self

    def __repr__(self) -> str:
        return f"<Partitions {self._name!r} count={len(self._sessions)} held={len(self.held)}>"


class _Membership:
    """This process as a member of the group, from joining to leaving. `sessions` has one session for each partition."""

    def __init__(self, group: str, sessions: Sequence[Session], consume: _Consume, health: HealthState) -> None:
        self.loop = asyncio.get_running_loop()
        self.task: asyncio.Task[Exception | None]  # see `Activity`
        self.members: tuple[Member, ...] = ()  # as the store has last listed them
        self._group = group
        self._sessions = sessions
        self._registry = sessions[0].registry("Partitions")
        self._consume = consume
        self._health = health
        self._identity, self._timing, self._observers = sessions[0].identity, sessions[0].timing, sessions[0].observers
        self._id = secrets.token_hex(8)
        self.serving: dict[int, Candidacy] = {}  # by partition: those that we hold, want, or are giving up
        self._tell_others = False  # notify the other members, since a partition has become free
        self._news = asyncio.Event()  # starts the next round early
        self._outage = Outage(self._observers, group, self._identity, candidate=True)
        self._quotas: dict[str, int] = {}
        self._settles_at = 0.0
        self._served = False  # the store has worked
        self._stopped = False
        self._failure: Exception | None = None

    def stop(self, *, at_once: bool = False) -> None:
        """Stop all consumers. They may finish their current jobs, unless `at_once`."""
        self._stopped = True
        self._news.set()
        for candidacy in tuple(self.serving.values()):
            candidacy.stop(at_once=at_once)

    # -- the member

    async def take_part(self) -> None:
        with closing(self._sessions[0].store.watch(self._group)) as watch:
            listening = spawn(self._listen(watch), f"notices of {self._group}")
            try:
                while not self._stopped:
                    await self._sleep(await self._round())
            except Exception as exc:  # noqa: BLE001 - raised below
                self._failure = exc
            finally:
                listening.cancel()
        self.stop()
        while self.serving:  # keep reporting, so that others take each partition as soon as it is free
            await self._sleep(await self._round())
        if self._served:
            with suppress(StoreError):  # the entry ends with its ttl anyway
                await self._registry.attend(self._group, self._as_member(0.0), tell=True, limit=RELEASE_LIMIT)
        if self._failure is not None:
            raise self._failure

    async def _round(self) -> float:
        """Report to the store, get the list of members, and act on it. Return the seconds until the next round."""
        self._news.clear()
        tell, self._tell_others = self._tell_others, False
        timing, me = self._timing, self._as_member(self._timing.ttl)
        try:
            members = await self._registry.attend(self._group, me, tell=tell, limit=timing.response_limit)
        except StoreError as exc:
            if isinstance(exc, StoreRejected) and not exc.passing and not self._served:
                raise
            self._observers(StoreFailed(self._group, "attend", reason_of(exc)))
            self._outage.failed(exc)
            self._tell_others |= tell
            return timing.outage_delay(self._outage.failures, random.random())
        self._outage.over()
        self._served = True
        now, due = clock.now(), quotas(len(self._sessions), members)
        if due != self._quotas:
            self._quotas, self._settles_at = due, now + _SETTLING * timing.interval
        self.members = members
        if not self._stopped:
            stopping = frozenset(number for number, candidacy in self.serving.items() if candidacy.stopped)
            moves = decide(due, self._id, members, stopping, settled=now >= self._settles_at)
            for number in moves.let_go:
                if number in self.serving:  # it may have ended since it was reported
                    self.serving[number].stop()
            for number in moves.take:
                self._take(number)
        # Another member drops off the list if it stops reporting. Its partitions are free then, so look at that time.
        pauses = [m.remaining + EXPIRY_LAG for m in members if m.id != self._id]
        if now < self._settles_at:
            pauses.append(self._settles_at - now)
        return min([timing.interval, *pauses])

    def _as_member(self, listed: float) -> Member:
        """Return what this member reports. The store lists it for `listed` seconds."""
        overrun = {
            number
            for number, candidacy in self.serving.items()
            if candidacy.term is not None and candidacy.term.id in self._health.overruns
        }
        holds, stays = frozenset(self.serving) - overrun, not (self._stopped or overrun)
        return Member(self._id, self._identity, holds, stays, listed)

    async def _sleep(self, delay: float) -> None:
        with anyio.move_on_after(delay):
            await self._news.wait()
        if not self._stopped:  # a pause, so that one round handles several changes
            await asyncio.sleep(min(self._timing.interval, 1.0) / _MOST_ROUNDS)

    async def _listen(self, watch: Watch) -> None:
        while (notice := await watch.next(None)) is not None:
            # Ignore notices of our own reports: the reply to a report has the list of members already.
            if notice.holder is None or notice.holder.id != self._id:
                self._news.set()

    # -- its partitions

    def _take(self, number: int) -> None:
        self.serving[number] = Candidacy(self._sessions[number])
        spawn(self._serve(number, self.serving[number]), f"consumer of {self._sessions[number].name}", WorkTask)
        self._news.set()  # report it soon

    async def _serve(self, number: int, candidacy: Candidacy) -> None:
        """Consume a partition, again and again, until another member has it or this one gives it up."""
        work = partial(run_work, lambda term: self._consume(Partition(number, term)))
        try:
            await candidacy.campaign(partial(self._acquire, number), work)
        except ConfigurationError as exc:  # `consume` can't work for any partition
            self._failure, self._stopped = exc, True
        finally:
            del self.serving[number]
            self._tell_others = True
            self._news.set()

    async def _acquire(self, number: int) -> Keeper | None:
        # A crashed member may have renewed its claim up to an interval after its last report: wait that long.
        wait = self._timing.interval
        try:
            return await self._sessions[number].acquire(wait, candidate=True, served=True)
        except (NotAcquired, StoreError):
            return None  # the next round decides again
