"""One redis-py connection that all tasks share. Commands that come together go out in one write."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import hiredis
from redis.asyncio.connection import AbstractConnection
from redis.exceptions import ResponseError

from aioelect._util.tasks import spawn
from aioelect.stores.redis.connector import CONNECT_TIMEOUT
from aioelect.stores.redis.errors import CLOSED, Failure, failure_of

Command = tuple[str | bytes | int, ...]


@dataclass(slots=True, eq=False)
class _Request:
    commands: list[bytes]
    future: asyncio.Future[list[object]]
    replies: list[object] = field(default_factory=list)


@dataclass(slots=True)
class _Batch:
    """Requests that were made in one turn of the event loop, with the same timeout. They share a timer."""

    requests: set[_Request]
    timer: asyncio.TimerHandle | None = None


class Pipeline:
    """Matches replies to requests by their order.

    A timeout fails only its own request. The pipeline then retires: it takes no new requests, and closes when the
    others have their replies or timeouts.
    """

    def __init__(self, connection: AbstractConnection) -> None:
        self.connecting = True
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._unsent: list[_Request] = []
        self._sent: deque[_Request] = deque()
        self._pending: dict[_Request, _Batch] = {}
        self._new_batches: dict[float, _Batch] = {}
        self._has_unsent = asyncio.Event()
        self._timed_out = False
        self._retired = False
        self.task = spawn(self._run())
        self.task.add_done_callback(lambda _: self.close())

    @property
    def usable(self) -> bool:
        """Whether it takes new requests."""
        return not (self._retired or (self.connecting and self._timed_out) or self.task.cancelling())

    def send(self, commands: Sequence[Command], timeout: float) -> asyncio.Future[list[object]]:
        """Return the future of the replies. An error reply is a `Failure` among them."""
        packed = [hiredis.pack_command(command) for command in commands]  # type: ignore[arg-type]
        request = _Request(packed, self._loop.create_future())
        timeout = round(timeout, 3)
        if timeout not in self._new_batches:
            self._new_batches[timeout] = _Batch(set())
            self._loop.call_soon(self._start_timer, timeout)  # not yet: nothing is sent until this turn is over
        batch = self._pending[request] = self._new_batches[timeout]
        batch.requests.add(request)
        self._unsent.append(request)
        self._has_unsent.set()
        return request.future

    def retire(self) -> None:
        """Close after the last pending request."""
        self._retired = True
        if not self._pending:
            self.close()

    def close(self, failure: Failure = CLOSED) -> None:
        """Close now, and fail the pending requests."""
        self._retired, self.connecting = True, False
        if not self.task.cancelling():
            self.task.cancel()
        for request in list(self._pending):
            self._finish(request, failure)

    async def _run(self) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await self._connection.connect()  # type: ignore[no-untyped-call]
            self.connecting = False
            async with asyncio.TaskGroup() as group:
                group.create_task(self._read())
                await self._write()
        except* Exception as errors:  # noqa: BLE001 - passed on to the callers
            self.close(failure_of(errors.exceptions[0]))
        finally:
            await self._connection.disconnect(nowait=True)

    async def _write(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            if not self._connection.is_connected:  # redis-py would reconnect, and mix up the replies
                return
            requests = [request for request in self._unsent if request in self._pending]
            self._unsent.clear()
            self._sent += requests
            if data := b"".join([command for request in requests for command in request.commands]):
                await self._connection.send_packed_command(data, check_health=False)

    async def _read(self) -> None:
        while True:
            try:
                reply = await self._connection.read_response()
            except ResponseError as error:
                if not self._sent:  # the server says why it hangs up
                    raise
                reply = failure_of(error)
                self._retired |= reply.reason == "readonly"  # after a failover, the host name may lead elsewhere
            request = self._sent[0]
            request.replies.append(reply)
            if len(request.replies) == len(request.commands):
                self._finish(self._sent.popleft())
                if self._retired:
                    self.retire()

    def _start_timer(self, timeout: float) -> None:
        batch = self._new_batches.pop(timeout)
        # By way of call_soon(), so that a reply that came while the loop was blocked is read first.
        batch.timer = self._loop.call_later(timeout, self._loop.call_soon, self._on_timeout, batch)

    def _on_timeout(self, batch: _Batch) -> None:
        for request in list(batch.requests):
            self._timed_out = True
            self._finish(request, Failure("timeout"))
            if self._retired or not self.connecting:
                self.retire()

    def _finish(self, request: _Request, failure: Failure | None = None) -> None:
        if batch := self._pending.pop(request, None):
            batch.requests.remove(request)
            if batch.timer and not batch.requests:
                batch.timer.cancel()
        if request.future.done():
            return
        if failure:
            request.future.set_exception(failure.error())
        else:
            request.future.set_result(request.replies)


class Node:
    """One server. Replaces its pipeline when that fails."""

    def __init__(self, make_connection: Callable[[], AbstractConnection]) -> None:
        self._make_connection = make_connection
        self._pipelines: list[Pipeline] = []
        self._current: Pipeline | None = None

    def send(self, commands: Sequence[Command], timeout: float) -> asyncio.Future[list[object]]:
        """See `Pipeline`."""
        if not (self._current and self._current.usable):
            self._current = next((pipeline for pipeline in self._pipelines if pipeline.usable), None) or self._open()
        return self._current.send(commands, timeout)

    def close(self) -> list[asyncio.Task[None]]:
        """Close the pipelines, and return their tasks."""
        for pipeline in self._pipelines:
            pipeline.close()
        return [pipeline.task for pipeline in self._pipelines]

    def _open(self) -> Pipeline:
        # The oldest handshake goes on. If each takes longer than a request may, none would ever finish otherwise.
        for slow in [pipeline for pipeline in self._pipelines if pipeline.connecting][1:]:
            slow.retire()
        pipeline = Pipeline(self._make_connection())
        self._pipelines.append(pipeline)
        pipeline.task.add_done_callback(lambda _: self._pipelines.remove(pipeline))
        return pipeline
