"""`Partitions`: the parts of one job, shared by all instances. `_group.py` decides who gets which."""

import asyncio
import dataclasses
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Self

from aioelect._arguments import StoreLike, make_settings
from aioelect._core import timing
from aioelect._core.campaign import Campaign, call_work
from aioelect._core.records import record_store, update_record
from aioelect._core.retry import Retry
from aioelect._core.service import Runner
from aioelect._core.settings import Settings, TokenSource
from aioelect._core.store import RecordStore
from aioelect._core.term import LockTerm
from aioelect._group import assignment as _group
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.tasks import Alarm, join, spawn
from aioelect._util.validation import Duration
from aioelect.errors import StoreError
from aioelect.events import Listener


@dataclasses.dataclass(frozen=True, slots=True)
class Partition:
    """A partition that this instance works on: its number, from 0, and its term."""

    number: int
    term: Term


Consumer = Callable[[Partition], Awaitable[object] | AsyncIterator[None]]


class Partitions:
    """A job in `count` partitions, shared evenly by all instances, with one consumer for each at a time.

    Each partition has its own task, lock ("orders:0", "orders:1", ...) and tokens. As with Kafka's sticky assignor, a
    partition moves only when it has to: at once when an instance joins or leaves, and within a ttl after a crash.

    Args:
        count: 1 to 1024. If instances disagree during a deploy, the smaller number applies.
        store, name, ttl, shutdown_timeout, identity, prefix, tokens, listeners: as for `Elector`.

    Raises:
        ConfigurationError: an argument is refused, or the store keeps no records.

    Examples:
        >>> async def consume(partition: Partition) -> None:
        ...     async for _ in partition.term.every(1):
        ...         pass  # read from the queue with this partition.number
        >>> async with Partitions(redis, "orders", count=4).running(consume):
        ...     pass  # serve requests
    """

    def __init__(
        self,
        store: StoreLike,
        name: str,
        *,
        count: int,
        ttl: Duration = 15.0,
        shutdown_timeout: Duration | None = None,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        self._count = validation.integer("count", count, minimum=1, maximum=1024)
        self._settings = make_settings(
            store,
            name,
            "partition",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        self._store = record_store(self._settings.store, "Partitions")
        self._runner = Runner(name)
        self._membership: _Membership | None = None

    def __repr__(self) -> str:
        return f"<Partitions {self._settings.name!r} count={self._count} held={len(self.held)}>"

    @property
    def held(self) -> tuple[Partition, ...]:
        """The partitions that this instance holds now, by the local clock."""
        return self._membership.held() if self._membership else ()

    @property
    def members(self) -> tuple[str, ...]:
        """The identities of all instances in the group, as last heard."""
        return self._membership.identities if self._membership else ()

    @property
    def is_running(self) -> bool:
        """False before the start, after the end, and if an error has ended it in the background."""
        return self._runner.is_active

    async def run(self, consume: Consumer) -> None:
        """Run `consume(partition)` for each partition that this instance gets, until `stop()`.

        A consumer that raises or returns is started again after a pause of up to 5 s; the others are not affected.
        Cancelling this cancels the consumers at once, and is raised after their partitions have been released.

        Raises:
            StoreRejected: the store refuses, and has never answered this call.
        """
        membership = _Membership(self._settings, self._store, self._count, consume)
        with self._runner.active(membership.stop):
            self._membership = membership
            await membership.run()

    @asynccontextmanager
    async def running(self, consume: Consumer) -> AsyncIterator[Self]:
        """Like `run()`, but in the background, during an `async with` block. It ends as `Elector.running()` does."""
        membership = _Membership(self._settings, self._store, self._count, consume)
        self._runner.start(membership.run, membership.stop)
        self._membership = membership
        async with self._runner.leaving():
            yield self

    def stop(self) -> None:
        """Leave the group, as `Elector.stop()` does. Each consumer has `shutdown_timeout` to finish."""
        self._runner.stop()


class _Membership:
    """This instance in the group, from joining to leaving. It campaigns for the partitions that are assigned to it."""

    def __init__(self, settings: Settings, store: RecordStore, count: int, consume: Consumer) -> None:
        validation.function("consume", consume)
        self.identities: tuple[str, ...] = ()
        self._settings = settings
        self._store = store
        self._consume = consume
        self._key = secrets.token_hex(8)
        self._member = _group.Member(settings.current_identity(), count, [])
        self._record = f"group:{settings.name}"
        self._timeout = timing.request_timeout(settings.ttl)
        self._alive = Campaign(Settings(store, self._lock_name(self._key), "lock", settings.ttl, settings.identity))
        self._retry = Retry(settings, "record", persistent=True)
        self._alarm = Alarm()
        self._campaigns: dict[int, Campaign] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: Exception | None = None

    def held(self) -> tuple[Partition, ...]:
        terms = [(number, campaign.term) for number, campaign in sorted(self._campaigns.copy().items())]
        return tuple(Partition(number, term) for number, term in terms if term and term.is_valid)

    def stop(self) -> None:
        self._alive.stop()
        self._assign([])

    async def run(self) -> None:
        # In a task of its own, so that a cancellation reaches the consumers before our member lock is released.
        alive = spawn(self._alive.run(self._follow_group, forever=False))
        try:
            await join(alive, on_cancel=self._cancel)
        finally:
            self.stop()
            ending = asyncio.gather(spawn(self._leave()), *self._tasks, return_exceptions=True)
            await join(ending, on_cancel=self._cancel)
        alive.result()
        if self._error:
            raise self._error

    async def _leave(self) -> None:
        # The record comes first, so that the next holders are already waiting when our consumers end.
        with suppress(StoreError):  # then our predecessor removes us
            await self._update(partial(_group.left, self._key))
        self.identities = ()

    async def _follow_group(self, term: LockTerm) -> None:
        with self._store.watch_record(self._record, self._alarm.wake_within):
            while not term.stopping:
                try:
                    pause = await self._check_successor(await self._attend())
                    self._retry.succeeded()
                except StoreError as error:
                    pause = self._retry.failed(error)
                await self._alarm.sleep(min(pause, self._settings.ttl))

    async def _attend(self) -> dict[str, _group.Member]:
        """Make sure that we are a member, and act on our assignment."""
        # While a consumer refuses to end, we can't serve its partition, so the others must.
        stuck = any(campaign.term and campaign.term.overran for campaign in self._campaigns.values())
        change = partial(_group.left, self._key) if stuck else partial(_group.joined, self._key, self._member)
        members = await self._update(change)
        self.identities = tuple(sorted(member.identity for member in members.values()))
        self._assign([] if stuck or self._alive.stopped else members[self._key].partitions)
        return members

    async def _check_successor(self, members: dict[str, _group.Member]) -> float:
        """Remove the next member if it is dead. Return the seconds until the next look."""
        successor = _group.successor(self._key, members)
        if successor is None:
            return self._settings.ttl
        holder = await self._store.holder(self._lock_name(successor), timeout=self._timeout)
        if holder is None:
            await self._update(partial(_group.left, successor))
            return 0.0
        return self._settings.ttl if holder.remaining is None else holder.remaining + timing.EXPIRY_LAG

    async def _update(self, change: Callable[[str | None], str]) -> dict[str, _group.Member]:
        return _group.decode(await update_record(self._store, self._record, change, timeout=self._timeout))

    def _assign(self, numbers: list[int]) -> None:
        for number in self._campaigns.keys() - numbers:
            self._campaigns[number].stop()
        for number in numbers - self._campaigns.keys():
            settings = dataclasses.replace(self._settings, name=f"{self._settings.name}:{number}")
            self._campaigns[number] = Campaign(settings, reached=True)
            task = spawn(self._serve(number))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, number: int) -> None:
        work = partial(call_work, lambda term: self._consume(Partition(number, term)))
        try:
            await self._campaigns[number].run(work, forever=True)
        except Exception as error:  # noqa: BLE001 - a mistake that affects all partitions; `run()` raises it
            self._error = error
            self.stop()
        finally:
            del self._campaigns[number]
            self._alarm.wake_within(0)  # it may have been assigned to us again meanwhile

    def _cancel(self) -> None:
        for task in self._tasks:
            task.cancel()
        self.stop()  # only now, or a consumer would begin its clean-up just before the cancellation hits it

    def _lock_name(self, key: str) -> str:
        return f"{self._settings.name}:member:{key}"
