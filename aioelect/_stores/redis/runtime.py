"""The connections that are open to a server in an event loop, shared by all stores with the same settings."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Protocol

from aioelect._stores.resources import LoopResources

from .connection import RawConnection
from .notices import Notices
from .scripts import Route


class Origin(Protocol):
    """The servers of a store, and the settings to reach them. Equal keys mean that both are the same."""

    key: Hashable
    db: int

    def open(self) -> tuple[Route, Callable[[], RawConnection]]:
        """Return the connections of the running event loop, and a function that makes one for the subscription."""


class Runtime:
    """The connections and the subscription of one origin, in the running event loop."""

    def __init__(self, origin: Origin) -> None:
        self.route, make = origin.open()
        self.notices = Notices(make)

    async def aclose(self) -> None:
        """Close all connections."""
        await asyncio.gather(self.route.aclose(), self.notices.aclose())

    def abandon(self) -> None:
        """Drop everything without any warnings, since the event loop will never run again."""
        self.route.abandon()
        self.notices.abandon()


open_here: LoopResources[Runtime] = LoopResources()
"""The `Runtime` of each origin in the running event loop, by the origin's key."""


def runtime_of(origin: Origin) -> Runtime:
    """Return the `Runtime` of an origin in the running event loop; create it on first use."""
    return open_here.get(origin.key, lambda: Runtime(origin))
