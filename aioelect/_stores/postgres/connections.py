"""The connections to one server: one that is used, a spare one, and those that are being opened.

A connection carries one statement at a time. If a statement runs into its limit, its connection is closed, since the
reply may come at any time. The retry then uses the spare one and needs no new handshake. A connection that opens slowly
is kept, even if the call that waited for it has given up.
"""

from __future__ import annotations

import asyncio
import copy
from collections import deque
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from aioelect._claim.loop import spawn
from aioelect._errors import StoreError, StoreRejected
from aioelect._stores.failure import STORE_CLOSED, timed_out
from aioelect._stores.resources import close_dead_socket, discard_task

from .errors import is_answer, refusal_of
from .source import HANDSHAKE, Source

if TYPE_CHECKING:
    from asyncpg import Connection

T = TypeVar("T")
Row = Mapping[str, object]

_MAX_CONNECTIONS = 2

# Seconds after which a second attempt to connect begins, beside one that has got no answer.
_FRESH = 1.0

# Seconds from the first statement to the opening of the spare, which a program that ends soon doesn't need; and the
# pause after a failed attempt.
_SPARE_DELAY = 0.1
_SPARE_PAUSE = 1.0

# If the event loop was blocked, the timer of a limit fires late, and the reply may already be in the socket. If it is
# more than these seconds late, the statement gets a little more time.
_LATE = 0.01

_GOODBYE = 0.5

# statement_timeout is longer than any call may take. Each call has a shorter limit of its own, by a timer here and by
# lock_timeout. The keepalives let the server notice within 15 s that a machine has vanished, and free its locks.
_PREPARE = """
    SELECT count(set_config(name, value, false)) FROM (VALUES
        ('default_transaction_isolation', 'read committed'),
        ('statement_timeout', '8s'),
        ('idle_session_timeout', '0'),
        ('idle_in_transaction_session_timeout', '8s'),
        ('tcp_keepalives_idle', '5'),
        ('tcp_keepalives_interval', '5'),
        ('tcp_keepalives_count', '2'),
        ('tcp_user_timeout', '15s'),
        ('synchronous_commit', 'on') -- a server that forgets what it has answered would let two hold one claim
    ) AS wanted(name, value)
    WHERE name IN (SELECT name FROM pg_settings)
      AND (name <> 'synchronous_commit' OR current_setting(name, true) = 'off')
"""


class Connections:
    """The connections to one server in one event loop. Each of them begins with the statement `greeting`."""

    def __init__(self, source: Source, greeting: str | None = None) -> None:
        self._source = source
        self._greeting = greeting
        self._loop = asyncio.get_running_loop()
        self._idle: deque[Connection] = deque()  # used in turn, so that a dead one is noticed soon
        self._busy: set[Connection] = set()
        self._dials: dict[asyncio.Task[Connection], float] = {}  # with the time when each began
        self._waiters: deque[asyncio.Future[Connection]] = deque()
        self._urgent: deque[asyncio.Future[Connection]] = deque()  # served before the other waiters
        self._spare_due = float("inf")  # when to open the spare; set after the first statement
        self._closed = False

    async def ask(self, query: str, arguments: tuple[object, ...], deadline: float, *, urgent: bool = False) -> Row:
        """Run one statement and return its row. `deadline` is a time of the event loop's clock.

        `urgent` statements are served first. Else a crowd of acquisitions would delay renewals until locks are lost.

        Raises:
            StoreError: no answer, or a refusal.
        """
        connection = await self.borrow(deadline, urgent=urgent)
        try:
            return await statement(connection, query, arguments, deadline)
        except StoreError as error:
            if error.reason == "readonly":  # it has become a standby: connect again
                for one in (connection, *self._idle):
                    one.terminate()
            raise
        finally:
            self.give_back(connection)

    async def borrow(self, deadline: float, *, urgent: bool = False) -> Connection:
        """Return a connection for the caller alone, who has to `give_back` or `detach` it."""
        if self._closed:
            raise STORE_CLOSED.error()
        waiter: asyncio.Future[Connection] = self._loop.create_future()
        waiters = self._urgent if urgent else self._waiters
        waiters.append(waiter)
        self._provide()
        try:
            if not waiter.done():
                limit = deadline - self._loop.time()
                await asyncio.wait({waiter}, timeout=limit)
                if not waiter.done():
                    raise timed_out(limit, "no connection").error()
            return waiter.result()
        except asyncio.CancelledError:
            if waiter.done() and not waiter.exception():
                self.give_back(waiter.result())
            raise
        finally:
            if not waiter.done():
                waiters.remove(waiter)

    def give_back(self, connection: Connection) -> None:
        """Take back a connection, so that others can use it."""
        if self._spare_due == float("inf"):
            self._spare_due = self._loop.time() + _SPARE_DELAY
            self._loop.call_at(self._spare_due, self._provide)
        self._busy.discard(connection)
        self._add(connection)

    def detach(self, connection: Connection) -> None:
        """Leave a connection to the caller for good."""
        self._busy.discard(connection)
        self._provide()

    async def aclose(self) -> None:
        """Close all connections."""
        self._closed = True
        self._fail(STORE_CLOSED.error())
        for connection in self._busy:
            connection.terminate()
        goodbyes = [spawn(say_goodbye(connection), "goodbye") for connection in self._idle]
        if self._dials:
            # Let them finish: cancelled just after its socket was connected, asyncpg leaves an unretrieved exception.
            _, slow = await asyncio.wait(self._dials, timeout=_GOODBYE)
            for dial in slow:
                dial.cancel()
        await asyncio.gather(*goodbyes, *self._dials, return_exceptions=True)

    def abandon(self) -> None:
        """Drop all connections without warnings, since their event loop will never run again."""
        for connection in (*self._idle, *self._busy):
            abandon(connection)
        for dial in self._dials:
            discard_task(dial)

    def _add(self, connection: Connection) -> None:
        if self._closed or len(self._idle) >= _MAX_CONNECTIONS:
            connection.terminate()
        elif not connection.is_closed():
            self._idle.append(connection)
        self._provide()

    def _provide(self) -> None:
        """Hand idle connections to the calls that wait, and open new ones if needed."""
        while (waiters := self._urgent or self._waiters) and self._idle:
            connection = self._idle.popleft()
            if not connection.is_closed():
                self._busy.add(connection)
                waiters.popleft().set_result(connection)
        now = self._loop.time()
        count = len(self._idle) + len(self._busy) + len(self._dials)
        # If an attempt to connect hangs, begin a second one, but no third. A lost SYN is repeated less and less often.
        stuck = len(self._dials) == 1 and now - min(self._dials.values()) >= _FRESH
        needed = waiters and (count == 0 or (stuck and count == 1))
        if not self._closed and (needed or (count < _MAX_CONNECTIONS and now >= self._spare_due)):
            dial = spawn(self._dial(), "dial")
            self._dials[dial] = now
            dial.add_done_callback(self._on_dialled)

    async def _dial(self) -> Connection:
        deadline = self._loop.time() + HANDSHAKE
        try:
            connection = await self._source.connect()
        except Exception as error:  # noqa: BLE001 - the driver's classes are not imported here
            raise refusal_of(error) from None
        try:
            await statement(connection, _PREPARE, (), deadline)
            if self._greeting is not None:
                await statement(connection, self._greeting, (), deadline)
        except BaseException:
            connection.terminate()
            raise
        return connection

    def _on_dialled(self, dial: asyncio.Task[Connection]) -> None:
        del self._dials[dial]
        if dial.cancelled():
            return
        error = dial.exception()
        if error is None:
            self._add(dial.result())
            return
        self._spare_due = max(self._spare_due, self._loop.time() + _SPARE_PAUSE)
        if isinstance(error, StoreRejected) or not (self._busy or self._dials):
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        while waiters := self._urgent or self._waiters:
            waiters.popleft().set_exception(copy.copy(error))


async def with_deadline(connection: Connection, asking: Coroutine[object, object, T], deadline: float) -> T:
    """Await `asking`, which uses the connection, until `deadline`. Unless the server replies, close the connection.

    Raises:
        StoreError: no answer, or a refusal.
    """
    loop = asyncio.get_running_loop()
    limit, passed = deadline - loop.time(), False
    timer = loop.call_at(deadline, lambda: expire(_LATE / 2))

    def expire(patience: float) -> None:
        nonlocal passed, timer
        if patience and loop.time() > deadline + _LATE:
            timer = loop.call_later(patience, expire, 0.0)
            return
        passed = True
        connection.terminate()  # this ends `asking`, too

    try:
        return await asking
    except BaseException as error:
        if not is_answer(error):
            connection.terminate()
        if not isinstance(error, Exception):
            raise
        raise (timed_out(limit).error() if passed else refusal_of(error)) from None
    finally:
        timer.cancel()


async def statement(connection: Connection, query: str, arguments: tuple[object, ...], deadline: float) -> Row:
    """Run one statement on a connection and return its row; see `with_deadline`."""
    row: Row = await with_deadline(connection, connection.fetchrow(query, *arguments), deadline)
    return row


async def say_goodbye(connection: Connection) -> None:
    """Close a connection properly, or abort it if that takes too long."""
    with suppress(Exception):  # it is closed anyway
        await connection.close(timeout=_GOODBYE)


def abandon(connection: Connection) -> None:
    """Close a connection without warnings, since its event loop will never run again."""
    connection._aborted = True  # noqa: SLF001
    close_dead_socket(getattr(connection, "_transport", None))
