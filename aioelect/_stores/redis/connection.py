"""A Redis connection that many calls share. Requests made in one turn of the event loop go out in few writes.

Replies are matched to calls by their order. A call that is cancelled or times out does no harm: its replies are still
read, and dropped. redis-py opens the connection and does the handshake. Then this module takes over the transport, so
that a reply reaches its caller within one turn of the event loop. Timeouts are event-loop timers that fail a future,
never `asyncio.wait_for`, which loses cancellations on Python 3.11.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, Protocol, cast

import hiredis

from aioelect._claim.queue import AT_ONCE
from aioelect._stores.failure import Failure, timed_out
from aioelect._stores.resources import close_dead_socket, discard_task

from .errors import LOST, ErrorReply, failure_of, hang_up_reason, parse_error_reply

_HANDSHAKE = 5.0  # seconds; a handshake may take longer than one call's limit
_GOODBYE = 0.5  # seconds for a graceful close

# Once this many requests are queued, write them without waiting for the end of the event loop's turn: with thousands of
# tasks, that may take as long as a call's limit.
_ENOUGH_CALLS = 256

# If a timer is this late (seconds), the event loop was blocked. Replies may then be unread in the socket, so look for
# them every _READ_PAUSE seconds before any call fails.
_LATE = 0.01
_READ_PAUSE = _LATE / 2

# If a call with a shorter timeout than this fails, that says nothing about the connection.
_PATIENCE = 0.01

# Pause between two checks for overdue calls, and what each waiting call adds to it: a check looks at all of them.
_CHECK_PAUSE = 0.001
_CHECK_PAUSE_PER_CALL = 1e-6

# Sleeping and waking up costs the processor about 40 us. So if the server answered within _NEAR, less than _BRISK ago,
# the event loop stays awake for the next reply, at most for _NEAR. It never does for a distant or rarely used server.
_NEAR, _BRISK = 0.0001, 0.0005

_CLOSED = Failure("closed", "the connection was closed")
_UNASKED = Failure("connection", "a reply that nobody asked for")

_INCOMPLETE = object()  # what the parser returns when it has no complete reply


class RawConnection(Protocol):
    """The part of redis-py's connection that is used here."""

    async def connect(self) -> None: ...

    async def disconnect(self, nowait: bool = False) -> None: ...


class State(enum.Enum):
    """The states of a connection, in order. SUSPECT may be skipped."""

    CONNECTING = "connecting"
    OPEN = "open"
    # A call timed out, or the node has to be looked up again. The connection takes no new calls, and closes after the
    # last one. It is not used again even if replies arrive: the server may be a master that was replaced while it hung.
    SUSPECT = "suspect"
    CLOSED = "closed"


CONNECTING, OPEN, SUSPECT, CLOSED = State  # module names, since enum members are slow to access on Python 3.11

# The caller's future; how many replies it needs; start and deadline; `read` and `about` of `Connection.call`.
_Call = tuple[asyncio.Future[Any], int, float, float, Callable[[Any, list[object]], object] | None, object]


def _take_error(fatal_errors: list[Failure], text: str) -> object:
    """Convert an error reply for the parser. One with which the server hangs up goes to `fatal_errors`."""
    reply = parse_error_reply(text)
    if (end := hang_up_reason(reply)) is None:
        return reply
    fatal_errors.append(end)
    return _INCOMPLETE


def _transport_of(connection: RawConnection) -> asyncio.Transport:
    """Return the transport of an open connection, which is private in redis-py."""
    writer = getattr(connection, "_writer", None)
    if not isinstance(writer, asyncio.StreamWriter):
        raise ConnectionError(f"{type(connection).__name__} is not open, or has no asyncio stream")
    return cast(asyncio.Transport, writer.transport)  # not asserted, since uvloop's derives from no class of asyncio


class Connection(asyncio.Protocol):
    """One connection, and the calls that wait for replies on it. It belongs to the running event loop."""

    def __init__(
        self,
        connection: RawConnection,
        changed: Callable[[Connection], None],
        message: Callable[[bytes, object], None] | None = None,
    ) -> None:
        self.state = CONNECTING
        self.slow = False  # while connecting: a call has timed out waiting for it
        self.answered = False
        self._only_replies = False  # it has answered, and all that arrives are replies
        self.failure: Failure | None = None  # why it closed; None if it was SUSPECT, and its last call is over
        self.native: bytes | None = None  # the server's compare-and-delete; b"": none known; None: not tried yet
        self._connection = connection
        self._changed = changed
        self._message = message  # called with Pub/Sub messages, which are no replies
        self._loop = asyncio.get_running_loop()
        self.born = monotonic()
        self._fatal_errors: list[Failure] = []  # errors after which no reply can be read any more
        # Without a reference to `self`: the garbage collector can't look into the parser, so both would never be freed.
        on_error = partial(_take_error, self._fatal_errors)
        self._replies = hiredis.Reader(notEnoughData=_INCOMPLETE, replyError=on_error)  # type: ignore[arg-type]
        self._transport: asyncio.Transport | None = None
        self._predecessor: asyncio.BaseProtocol | None = None
        self._calls: deque[_Call] = deque()  # in the order in which the replies will come
        self._unsent: list[bytes] = []  # requests that are not written yet
        self._replies_ready: list[object] = []  # replies that are not handed out yet
        self._answering = False  # many replies came: `_answer` goes on in the next turn of the loop
        self._alarm: asyncio.TimerHandle | None = None  # one timer for the deadlines of all calls
        self._alarm_at = math.inf
        self._late = 0.0  # how many seconds late the last alarm was
        self._arrived = 0  # how often data has arrived
        self._flush_due = False
        self._shared = False  # the last deferred write had several requests, so the next request is deferred too
        self._awake = False  # the event loop is kept awake
        self._wrote_at = self._brisk_until = 0.0
        self._graceful = False
        self._abandoned = False
        self._runner = self._loop.create_task(self._run(), name="aioelect-connection")

    def call(
        self,
        payload: bytes,
        replies: int,
        deadline: float,
        read: Callable[[Any, list[object]], object] | None = None,
        about: object = None,
    ) -> asyncio.Future[Any]:
        """Send packed commands, and return a future of their `replies` replies. An error reply is an `ErrorReply`.

        At `deadline` (`time.monotonic`) the future fails with StoreUnavailable. With `read`, its result is
        `read(about, replies)`, which must not raise.
        """
        if self.state is CLOSED:
            raise (self.failure or _CLOSED).error()
        answer: asyncio.Future[Any] = asyncio.Future(loop=self._loop)
        alone = not (self._calls or self._shared)
        self._calls.append((answer, replies, monotonic(), deadline, read, about))
        self._unsent.append(payload)
        if deadline < self._alarm_at:
            self._set_alarm(deadline)
        if alone or len(self._unsent) >= _ENOUGH_CALLS:
            self._flush()
        elif not self._flush_due:  # other requests in this turn of the loop share the write
            self._flush_due = True
            self._loop.call_soon(self._flush_shared)
        return answer

    def retire(self) -> None:
        """Take no new calls, and close after the last one."""
        if self.state in (CONNECTING, OPEN):  # many callers may ask for this at once
            self._suspect()

    def close(self) -> None:
        """Close now. Waiting calls fail with StoreUnavailable."""
        self._shut(_CLOSED)

    async def wait_closed(self) -> None:
        """Close gracefully, and wait until the socket is closed."""
        self._graceful = True
        self.close()
        await asyncio.wait([self._runner])

    def abandon(self) -> None:
        """Drop the connection without any warnings, since its event loop will never run again."""
        self._abandoned = True
        self.state = CLOSED
        discard_task(self._runner)
        writer = getattr(self._connection, "_writer", None)
        if isinstance(writer, asyncio.StreamWriter):
            self._connection._writer = self._connection._reader = None  # type: ignore[attr-defined]  # noqa: SLF001
            close_dead_socket(writer.transport)

    # -- timeouts

    def _set_alarm(self, when: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm_at = when
        self._alarm = self._loop.call_later(when - monotonic(), self._on_alarm)

    def _on_alarm(self) -> None:
        # If the event loop was blocked, replies may have arrived that are not read yet, or only in part.
        late = self._late = monotonic() - self._alarm_at
        self._expire_once_read(int(late / _READ_PAUSE) + 1 if late > _LATE else 0)

    def _expire_once_read(self, looks: int, had_arrived: int = -1) -> None:
        # Wait until no more data arrives, but no longer than the loop was blocked: data may trickle in forever.
        if looks == 0 or had_arrived == self._arrived:
            self._expire()
        else:
            self._alarm = self._loop.call_later(_READ_PAUSE, self._expire_once_read, looks - 1, self._arrived)

    def _expire(self) -> None:
        """Fail the calls whose deadline has passed, and set the alarm for the next one."""
        now = monotonic()
        self._alarm, self._alarm_at = None, math.inf
        next_at, suspect, unread = math.inf, False, len(self._replies_ready)
        for answer, replies, asked_at, until, *_ in self._calls:
            unread -= replies
            if unread >= 0:  # its replies are here, and about to be handed out
                continue
            if until > now:
                next_at = min(next_at, until)
                continue
            limit = until - asked_at
            if not answer.done():
                answer.set_exception(timed_out(limit, blocked=self._late).error())
            # Also if the call was cancelled: else callers with shorter timeouts of their own would meet it for ever.
            suspect |= limit >= _PATIENCE and self.state is OPEN
        if next_at < math.inf:
            pause = _CHECK_PAUSE + _CHECK_PAUSE_PER_CALL * len(self._calls)
            self._set_alarm(max(next_at, now + pause))
        if suspect:
            self._suspect()

    def _suspect(self) -> None:
        self.state = SUSPECT
        self._changed(self)
        waiting = [answer for answer, *_ in self._calls if not answer.done()]
        self._left = len(waiting) + 1  # counted down by `_settle`, since searching thousands of calls is slow
        for answer in waiting:
            answer.add_done_callback(self._settle)  # answered, failed or cancelled
        self._settle()

    def _settle(self, _: object = None) -> None:
        self._left -= 1
        if not self._left:
            self._shut(None)

    # -- the connection

    def _shut(self, failure: Failure | None) -> None:
        if self.state is CLOSED:
            return
        self._answer(len(self._calls))
        self.state = CLOSED
        self.failure = failure
        for answer, *_ in self._calls:
            if not answer.done():
                answer.set_exception((failure or _CLOSED).error())
        self._calls.clear()
        self._unsent.clear()
        if self._alarm is not None:
            self._alarm.cancel()
        if asyncio.current_task() is not self._runner:
            self._runner.cancel()
        self._changed(self)

    async def _run(self) -> None:
        try:
            await asyncio.sleep(0)  # an eager task factory would run the rest before `__init__` has returned
            async with asyncio.timeout(_HANDSHAKE):
                await self._connection.connect()
            transport, reader = _transport_of(self._connection), getattr(self._connection, "_reader", None)
            # If the peer has already closed the connection, a new protocol of the transport is not told again.
            if transport.is_closing() or (isinstance(reader, asyncio.StreamReader) and reader.at_eof()):
                self._shut(LOST)
            elif self.state is CONNECTING:
                self._take_over(transport)
                self.state = OPEN
                self._changed(self)
                self._flush()
            if self.state is not CLOSED:  # else it was closed meanwhile, and nothing would end this task
                await self._loop.create_future()  # until `_shut` cancels this task
        except Exception as error:  # noqa: BLE001 - whatever it was, the callers must be told
            self._shut(failure_of(error))
        finally:
            if not self._abandoned:
                self._shut(_CLOSED)
                await self._disconnect()

    def _take_over(self, transport: asyncio.Transport) -> None:
        self._predecessor = transport.get_protocol()
        transport.set_protocol(self)
        self._transport = transport

    def _flush_shared(self) -> None:
        self._flush_due = False
        self._shared = len(self._unsent) > 1
        self._flush()

    def _flush(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing() or not self._unsent:
            return  # not connected yet; or `connection_lost` is about to be called
        transport.write(b"".join(self._unsent))
        self._unsent.clear()
        self._wrote_at = monotonic()  # not the loop's time(), which uvloop counts in milliseconds
        if self._wrote_at < self._brisk_until and not self._awake:
            self._stay_awake()

    def _stay_awake(self) -> None:
        # The loop reads its sockets in every turn, and does not sleep while a callback is scheduled.
        self._awake = bool(self._calls) and monotonic() < self._wrote_at + _NEAR
        if self._awake:
            self._loop.call_soon(self._stay_awake)

    def data_received(self, data: bytes) -> None:
        """Parse the data that the transport has read, and hand out the replies."""
        self._arrived += 1
        calls, ready = self._calls, self._replies_ready
        # With more than one call, this may be the reply to an earlier write.
        if len(calls) == 1 and (now := monotonic()) < self._wrote_at + _NEAR:
            self._brisk_until = now + _BRISK
        new = len(ready)
        try:
            self._replies.feed(data)
            ready.extend(iter(self._replies.gets, _INCOMPLETE))
        except hiredis.HiredisError as error:  # the replies before the error are good
            self._fatal_errors.append(failure_of(error))
        if not self._only_replies:
            ready[new:] = filter(self._is_reply, ready[new:])
        if not self._answering:
            self._answer()
        if self._fatal_errors or (ready and not calls):
            self._shut(self._fatal_errors[0] if self._fatal_errors else _UNASKED)

    def _answer(self, at_once: int = AT_ONCE) -> None:
        """Answer at most `at_once` calls now, and the others in the next turns of the loop, to keep each turn short."""
        calls, ready, taken = self._calls, self._replies_ready, 0
        self._answering = False
        for _ in range(at_once):
            if not calls or (upto := taken + calls[0][1]) > len(ready):
                break
            answer, _, _, _, read, about = calls.popleft()
            if not answer.done():
                answer.set_result(ready[taken:upto] if read is None else read(about, ready[taken:upto]))
            taken = upto
        else:
            if calls and taken + calls[0][1] <= len(ready):
                self._answering = True
                self._loop.call_soon(self._answer)
        del ready[:taken]

    def _is_reply(self, said: object) -> bool:
        if self._message is not None and isinstance(said, list) and said[:1] == [b"message"]:
            self._message(said[1], said[2])
            return False
        if self._calls and not self.answered and not isinstance(said, ErrorReply):
            self.answered, self._only_replies = True, self._message is None
            self._changed(self)
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Close, since the transport has lost the connection."""
        if self._predecessor is not None:
            # redis-py waits for this when it closes. It gets no error, since nobody would look at it there.
            self._predecessor.connection_lost(None)
        self._shut(LOST if exc is None else failure_of(exc))

    async def _disconnect(self) -> None:
        with contextlib.suppress(Exception):
            if self._graceful:
                async with asyncio.timeout(_GOODBYE):
                    await self._connection.disconnect()
            else:
                with contextlib.suppress(ConnectionError):  # at once: a peer that hangs would take minutes
                    _transport_of(self._connection).abort()
                await self._connection.disconnect(nowait=True)
