"""Sends the renewals of etcd and Consul in batches, so that a few connections can renew hundreds of locks."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Generic

from aioelect._util.tasks import WaitGroup
from aioelect.stores._common.batches import Batcher, Reply, Request, UseConnection
from aioelect.stores._common.failover import C, Deadline, Failover


@dataclass(frozen=True)
class BatchMethod(Generic[C, Request, Reply]):
    """A client's method that sends many requests at once.

    Attributes:
        send: sends the requests, and returns their replies in the same order.
        max_size: the most requests in one batch.
        once, kind: as for `Failover.request`.
    """

    send: Callable[[C, list[Request]], Awaitable[Sequence[Reply]]]
    max_size: int
    once: bool = False
    kind: str = ""


class BatchingFailover(Failover[C]):
    """A `Failover` that can also send batches. It chooses the server for a batch as it does for a single request."""

    def __init__(self, server: str, addresses: Sequence[str], connect: Callable[[str], C], concurrency: int) -> None:
        super().__init__(server, addresses, connect, concurrency)
        self._queues: dict[object, _Queue[C, Any, Any]] = {}

    async def request_in_batch(
        self, method: BatchMethod[C, Request, Reply], request: Request, deadline: Deadline
    ) -> Reply:
        """Send a request together with the others that wait for a connection, and return its reply."""
        if method not in self._queues:
            self._queues[method] = _Queue(self, method)
        queue: _Queue[C, Request, Reply] = self._queues[method]
        try:
            async with asyncio.timeout(deadline.remaining()):
                return await queue.submit(request, deadline)
        except (TimeoutError, ConnectionAbortedError):  # the latter means that the event loop is ending
            # The batch itself may time out much later or never, so dead connections must be replaced here.
            for session in self._sessions.copy():
                self._on_timeout(session, deadline.timeout)
            raise deadline.error(self._server) from None


class _Queue(Generic[C, Request, Reply]):
    """Collects the batches of one method, and gives each a deadline that suits all of its requests."""

    def __init__(self, failover: Failover[C], method: BatchMethod[C, Request, Reply]) -> None:
        self._failover = failover
        self._method = method
        self._batcher = Batcher(self._run, self._send, WaitGroup(), method.max_size)
        self._deadline = Deadline(0)  # that of the newest batch

    def submit(self, request: Request, deadline: Deadline) -> Awaitable[Reply]:
        reply = self._batcher.submit(request, deadline.remaining())
        self._deadline.include(deadline)
        return reply

    def _run(self, send_batch: UseConnection[C], timeout: float) -> Coroutine[object, None, None]:
        self._deadline = Deadline(timeout)
        return self._failover.request(send_batch, self._deadline, once=self._method.once, kind=self._method.kind)

    async def _send(self, requests: list[Request], client: C) -> Sequence[Reply]:
        return await self._method.send(client, requests)
