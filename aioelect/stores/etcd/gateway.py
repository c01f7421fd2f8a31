"""A client of etcd's JSON gateway that fails over between the members of the cluster."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aioelect._util import clock
from aioelect._util.tasks import join, spawn
from aioelect.errors import StoreUnavailable
from aioelect.stores.etcd.changes import Changes
from aioelect.stores.etcd.errors import translated
from aioelect.stores.etcd.member import Member
from aioelect.stores.etcd.wire import Json, below, one

# The maximum number of renewals in flight. `EtcdStore.max_in_flight` limits all other requests.
_RENEWALS = 32
_SILENT_AFTER = 1 / 4  # A member is considered unresponsive after this fraction of a request's timeout.
_PROBE_TIMEOUT = 20.0


class Gateway:
    """Sends the requests of one store in one event loop. It uses the same member until that member fails.

    Attributes:
        changes: the stream of changes to the keys under `prefix`. All watchers share this stream.
    """

    def __init__(self, members: Sequence[Member], prefix: str) -> None:
        self.changes = Changes(self._listen)
        self._members = list(members)  # The first member is the one in use.
        self._prefix = prefix
        self._renewals = asyncio.Semaphore(_RENEWALS)
        self._stream: asyncio.Task[None] | None = None

    async def call(self, path: str, body: Json, deadline: float, *, once: bool = False) -> Json:
        """Send a request, and return the first reply from any member. With `once`, send it to only one member.

        An unresponsive member may be dead or only slow, so its request stays open while the next member is tried.
        """
        sent_at = waiting_since = clock.now()
        silence = (deadline - sent_at) * _SILENT_AFTER
        untried = self._members[:1] if once else self._members.copy()
        pending: dict[asyncio.Task[Json], Member] = {}
        first = untried[0]
        try:
            while (left := deadline - clock.now()) > 0:
                # A member that responds to other requests is only busy, and a second request would add to the load.
                if untried and all(member.is_silent(path, waiting_since) for member in pending.values()):
                    member = untried.pop(0)
                    pending[spawn(member.request(path, body))] = member
                waiting_since = clock.now()
                request = await _next_finished(pending, min(silence, left))
                if request is None:
                    continue
                member = pending.pop(request)
                try:
                    reply = request.result()
                except StoreUnavailable as error:
                    if error.reason in ("expired", "full"):  # Every member would return the same error.
                        raise
                    self._move_to_end(member)
                    if not pending and not untried:
                        raise
                else:
                    if member is not first:
                        self._switch_to(member)
                    return reply
            for member in pending.values():
                if member.is_silent(path, sent_at):
                    self._move_to_end(member)
            raise StoreUnavailable("etcd didn't respond in time", reason="timeout")
        finally:
            for request in pending:
                request.cancel()

    @asynccontextmanager
    async def renewal_slot(self, deadline: float) -> AsyncIterator[None]:
        """Limit the renewals in flight, so that thousands of locks don't open thousands of connections.

        A renewal stops counting towards the limit if it has had no reply for a quarter of its remaining time.
        Otherwise, renewals that hang on dead connections would block their own retries.
        """
        with translated():
            async with asyncio.timeout(deadline - clock.now()):
                await self._renewals.acquire()

        def on_silence() -> None:
            self._members[0].close_idle(since=sent_at)  # The next renewal must not use a dead connection.
            timer.cancel()
            self._renewals.release()

        sent_at = clock.now()
        timer = asyncio.get_running_loop().call_later((deadline - sent_at) * _SILENT_AFTER, on_silence)
        try:
            yield
        finally:
            if not timer.cancelled():
                timer.cancel()
                self._renewals.release()

    async def aclose(self) -> None:
        """End the stream, and close all connections."""
        await self.changes.watchers.aclose()
        for member in self._members.copy():
            await member.aclose()

    def _move_to_end(self, member: Member) -> None:
        if member is self._members[0]:
            self._members.append(self._members.pop(0))
            if self._stream:
                self._stream.cancel()

    def _switch_to(self, member: Member) -> None:
        while member is not self._members[0]:
            self._move_to_end(self._members[0])

    async def _listen(self) -> None:
        # This request selects a working member, and logs in if necessary.
        await self.call("kv/range", one(f"{self._prefix}/"), clock.now() + _PROBE_TIMEOUT)
        request = {"create_request": below(self._prefix)}
        stream = self._stream = spawn(self._members[0].stream("watch", request, self.changes.dispatch))
        try:
            await join(stream, on_cancel=stream.cancel)
        finally:
            self.changes.interrupted()
        if not stream.cancelled():
            stream.result()


async def _next_finished(pending: dict[asyncio.Task[Json], Member], timeout: float) -> asyncio.Task[Json] | None:
    """Return a finished request, or None after `timeout` seconds.

    After a timeout, the idle connections to the unresponsive members are closed, because they may be dead too.
    """
    began = clock.now()
    done, _ = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
    if done:
        return done.pop()
    for member in pending.values():
        member.close_idle(since=began)
    return None
