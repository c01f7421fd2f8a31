"""Collects the requests that are waiting for a connection, so that they share one round trip and one commit."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Generic, TypeVar

from aioelect._util.tasks import WaitGroup

Connection = TypeVar("Connection")
Request = TypeVar("Request")
Reply = TypeVar("Reply")

UseConnection = Callable[[Connection], Awaitable[None]]
_Batch = dict[asyncio.Future[Reply], Request]


class Batcher(Generic[Connection, Request, Reply]):
    """Adds requests to a batch until the batch is full or has obtained a connection.

    Args:
        run: calls a function with a connection, as `Pool.run` does. If it tries several, the first reply counts.
        send: sends the requests, and returns their replies in the same order. In SQL, it must be one statement. The
            server would otherwise keep rows locked while it waits for the rest of a batch, which may never arrive.
        tasks: the group that runs the task of each batch.
        max_size: the most requests in one batch.
    """

    def __init__(
        self,
        run: Callable[[UseConnection[Connection], float], Coroutine[object, None, None]],
        send: Callable[[list[Request], Connection], Awaitable[Sequence[Reply]]],
        tasks: WaitGroup,
        max_size: float = math.inf,
    ) -> None:
        self._run = run
        self._send = send
        self._tasks = tasks
        self._max_size = max_size
        self._open: tuple[_Batch[Reply, Request], asyncio.Task[None]] | None = None

    def submit(self, request: Request, timeout: float) -> Awaitable[Reply]:
        """Add a request to the next batch at once. The caller must await the reply, and enforce `timeout`.

        If the caller is cancelled, the request is dropped unless it has been sent. Other requests are not affected.
        """
        if self._open is None or len(self._open[0]) >= self._max_size:
            self._open = self._start_batch(timeout)
        batch, task = self._open
        # Each caller has its own future. If they all waited for the task, cancelling them would take quadratic time.
        reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        batch[reply] = request
        return self._wait(reply, batch, task)

    async def _wait(
        self, reply: asyncio.Future[Reply], batch: _Batch[Reply, Request], task: asyncio.Task[None]
    ) -> Reply:
        try:
            return await reply
        except asyncio.CancelledError:
            del batch[reply]
            if not batch:  # This tells the pool that it may close the connection if that stays silent.
                self._close(batch)
                task.cancel()
            raise

    def _start_batch(self, timeout: float) -> tuple[_Batch[Reply, Request], asyncio.Task[None]]:
        batch: _Batch[Reply, Request] = {}
        task = self._tasks.spawn(self._run(partial(self._send_batch, batch), timeout))
        task.add_done_callback(partial(self._on_done, batch))
        return batch, task

    async def _send_batch(self, batch: _Batch[Reply, Request], connection: Connection) -> None:
        self._close(batch)
        replies = [reply for reply in batch if not reply.cancelled()]
        results = await self._send([batch[reply] for reply in replies], connection) if replies else []
        for reply, result in zip(replies, results, strict=True):
            if not reply.done():
                reply.set_result(result)

    def _close(self, batch: _Batch[Reply, Request]) -> None:
        """Make later requests start a new batch."""
        if self._open and self._open[0] is batch:
            self._open = None

    def _on_done(self, batch: _Batch[Reply, Request], task: asyncio.Task[None]) -> None:
        self._close(batch)
        error = ConnectionAbortedError("the event loop is ending") if task.cancelled() else task.exception()
        if error:
            for reply in batch:
                if not reply.done():
                    reply.set_exception(error)
