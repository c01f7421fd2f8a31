"""The client, watches and queues of one cluster in one event loop."""

from __future__ import annotations

from aioelect._stores.request_order import RequestOrder
from aioelect._stores.resources import LoopResources

from .client import Client
from .notices import Notices
from .queue import Queue
from .steps import Source
from .wire import Keys


class Runtime:
    """What stores with the same settings share in one event loop."""

    def __init__(self, source: Source, keys: Keys) -> None:
        self.request_order = RequestOrder()
        self.client = Client(source)
        self.notices = Notices(self.client, keys)
        self.queue = Queue(self.client, self.notices, keys)

    async def aclose(self) -> None:
        """Close everything. Calls in progress get 1 s to finish."""
        await self.notices.aclose()
        await self.request_order.settled(1.0)
        await self.client.aclose()

    def abandon(self) -> None:
        """Drop all connections without warnings, since their event loop will never run again."""
        self.notices.abandon()
        self.client.abandon()


open_here: LoopResources[Runtime] = LoopResources()
"""The runtimes of the running event loop, by source and keys."""
