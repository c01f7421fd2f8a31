"""What the stores on PostgreSQL have in common: connections, notices and the order of calls."""

from __future__ import annotations

import asyncio
from collections.abc import Hashable
from typing import TYPE_CHECKING

from aioelect._stores.request_order import RequestOrder
from aioelect._stores.resources import LoopResources
from aioelect.store import Watch

from . import wire
from .connections import Connections, abandon
from .notices import Notices
from .source import Pool, source_of

if TYPE_CHECKING:
    from .advisory import HeldLock


class Runtime:
    """What stores with the same settings share in one event loop."""

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.notices = Notices(connections)
        self.held_locks: dict[str, HeldLock] = {}  # by owner value
        self.request_order = RequestOrder()

    async def aclose(self) -> None:
        """Close everything. This ends the claims of an `AdvisoryStore`, since each of them needs its connection."""
        for held in tuple(self.held_locks.values()):
            held.connection.terminate()
        await asyncio.gather(self.connections.aclose(), self.notices.aclose())

    def abandon(self) -> None:
        """Drop all connections without warnings, since their event loop will never run again."""
        for held in self.held_locks.values():
            abandon(held.connection)
        self.connections.abandon()
        self.notices.abandon()


_open: LoopResources[Runtime] = LoopResources()


class PostgresBase:
    """Base of the stores on PostgreSQL: all but acquiring, renewing and releasing."""

    def __init__(self, dsn_or_pool: str | Pool, space: str, greeting: str | None = None) -> None:
        self._source = source_of(dsn_or_pool)
        self._space = space
        self._greeting = greeting
        self.key: Hashable = ("postgres", self._source.address, space)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._source.address} {self._space}>"

    def watch(self, name: str) -> Watch:
        """Listen to the notices of a name."""
        return self._runtime.notices.watch(wire.channel_of(self._space, name).encode())

    async def aclose(self) -> None:
        """Close the connections of the running event loop, for all stores with the same settings.

        This ends the locks of an `AdvisoryStore`.
        """
        await _open.close((self._source.key, self._greeting))

    @property
    def _runtime(self) -> Runtime:
        key = (self._source.key, self._greeting)
        return _open.get(key, lambda: Runtime(Connections(self._source, self._greeting)))

    def _channel_and_pid(self, name: str) -> tuple[str, int]:
        """Return the channel of a name, and the process id of our own session that listens."""
        return wire.channel_of(self._space, name), self._runtime.notices.pid
