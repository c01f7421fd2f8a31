"""`Partitions`: work that is split into parts, which all instances share."""

import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Self

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.admission import Priority
from aioelect._core.records import record_store
from aioelect._core.service import Service
from aioelect._core.settings import TokenSource
from aioelect._group.consumers import Consumers
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.events import Listener


@dataclasses.dataclass(frozen=True, slots=True)
class Partition:
    """A partition that this instance works on: its number, from 0, and its term."""

    number: int
    term: Term


Consumer = Callable[[Partition], Awaitable[object] | AsyncIterator[None]]


class Partitions(Service):
    """Work in `count` partitions, shared evenly by all instances, with one consumer for each partition at a time.

    Each partition has its own task, lock ("orders:0", "orders:1", ...) and tokens. As with Kafka's sticky assignor, a
    partition moves only when it has to: at once when an instance leaves, and within a ttl after a crash. A new instance
    gets its share after it has stayed alive for 1.1 ttl, so one that keeps crashing takes nothing from the others.

    Args:
        count: 1 to 1024. If instances disagree during a deploy, the smaller number applies.
        store, name, ttl, shutdown_timeout, identity, prefix, tokens, listeners: as for `Elector`.

    Raises:
        ConfigurationError: an argument is invalid, or the store keeps no records.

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
        settings = make_settings(
            store,
            name,
            "partition",
            ttl=ttl,
            shutdown_timeout=shutdown_timeout,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            priority=Priority.LEADERSHIP,
        )
        record_store(settings.store, "Partitions")
        super().__init__(settings)

    def __repr__(self) -> str:
        return f"<Partitions {self._settings.name!r} count={self._count} held={len(self.held)}>"

    @property
    def held(self) -> tuple[Partition, ...]:
        """The partitions that this instance holds now, by the local clock."""
        held = self._activity.held() if isinstance(self._activity, Consumers) else ()
        return tuple(Partition(number, term) for number, term in held if term.is_valid)

    @property
    def members(self) -> tuple[str, ...]:
        """The identities of all instances in the group, as last read from the store."""
        return self._activity.identities if isinstance(self._activity, Consumers) else ()

    async def run(self, consume: Consumer) -> None:
        """Run `consume(partition)` for each partition that this instance gets, until `stop()`.

        A consumer that raises or returns is started again after a pause of up to 5 s; the others are not affected. If
        it keeps raising for ttl/3, its partition passes to another instance for ten ttls.

        Cancelling this cancels the consumers at once, and is raised after their partitions have been released.

        Raises:
            StoreRejected: the first request failed permanently, for example because of bad credentials.
        """
        consumers = self._consumers(consume)
        await self._run(consumers, consumers.run)

    @asynccontextmanager
    async def running(self, consume: Consumer) -> AsyncIterator[Self]:
        """Like `run()`, but in the background, during an `async with` block. It ends as `Elector.running()` does."""
        consumers = self._consumers(consume)
        self._start(consumers, consumers.run)
        async with self._stop_on_exit():
            yield self

    def _consumers(self, consume: Consumer) -> Consumers:
        validation.function("consume", consume)
        return Consumers(self._settings, self._count, lambda number, term: consume(Partition(number, term)))
