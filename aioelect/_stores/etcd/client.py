"""A client for etcd's JSON gateway.

It sends all requests to one member until that member fails. Any member will do, since members forward to the leader
what only the leader can do.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence

import aiohttp

from aioelect._errors import StoreRejected, StoreUnavailable
from aioelect._stores.failure import timed_out
from aioelect._stores.resources import close_dead_socket

from .errors import GONE, KNOWN, SIGN_IN, no_connection, refusal_of
from .steps import Json, KeyValue, Reply, Source, key_value
from .wire import EtcdLease


class Client:
    """The client of one cluster in one event loop. Deadlines are times of the loop's clock."""

    def __init__(self, source: Source) -> None:
        self.member = source.urls[0]
        self.on_move: Callable[[], None] = lambda: None  # called after a switch to another member
        self._source = source
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=source.tls or True), timeout=aiohttp.ClientTimeout(total=None)
        )
        self._auth_token: str | None = None

    async def transact(
        self, compare: Sequence[Json], then: Sequence[Json], otherwise: Sequence[Json] = (), *, deadline: float
    ) -> Reply:
        """Run a transaction: `then` if all conditions in `compare` hold, else `otherwise`."""
        request = {"compare": [*compare], "success": [*then], "failure": [*otherwise]}
        reads = all("request_range" in step for step in (*then, *otherwise))
        said = await self.ask("kv/txn", request, deadline, repeatable=reads)
        steps: list[Json] = [next(iter(step.values()), {}) for step in said.get("responses", ())]
        found = [[key_value(kv) for kv in step.get("kvs", ())] for step in steps]
        return Reply(said.get("succeeded", False), int(said["header"]["revision"]), found)

    async def read(self, *steps: Json, deadline: float) -> list[list[KeyValue]]:
        """Read several keys in one transaction.

        A cluster that is full and older than 3.5.7 refuses transactions. Then the keys are read one by one.
        """
        try:
            return (await self.transact((), steps, deadline=deadline)).found
        except StoreRejected as error:
            if not error.passing:
                raise
        answers = [await self.ask("kv/range", step["request_range"], deadline) for step in steps]
        return [[key_value(kv) for kv in answer.get("kvs", ())] for answer in answers]

    async def grant(self, lease: EtcdLease, deadline: float) -> None:
        """Create a lease, or renew it if it exists."""
        try:
            await self.ask("lease/grant", {"ID": str(lease.id), "TTL": str(lease.ttl)}, deadline)
        except StoreRejected as error:
            if error.reason != KNOWN:
                raise
            await self.prolong(lease, deadline)

    async def prolong(self, lease: EtcdLease, deadline: float) -> bool:
        """Renew a lease to its full ttl; return False if it doesn't exist."""
        said = await self.ask("lease/keepalive", {"ID": str(lease.id)}, deadline)
        return int(said["result"].get("TTL", 0)) > 0

    async def remaining(self, lease: int, deadline: float) -> float:
        """Return the most seconds that a lease can last without a renewal."""
        said = await self.ask("lease/timetolive", {"ID": str(lease)}, deadline)
        return max(0.0, int(said.get("TTL", 0)) + 1.0)

    async def revoke(self, lease: EtcdLease, deadline: float) -> bool:
        """End a lease and delete all keys attached to it; return False if it didn't exist."""
        try:
            await self.ask("lease/revoke", {"ID": str(lease.id)}, deadline, repeatable=False)
        except StoreUnavailable as error:
            if error.reason != GONE:
                raise
            return False
        return True

    async def ask(self, path: str, body: Json, deadline: float, *, repeatable: bool = True) -> Json:
        """Send a request and return the reply. If the member fails, try the next one.

        A request that is not `repeatable` is sent to the next member only if this one could not be connected to.
        """
        members = len(self._source.urls)
        for left in range(members, 0, -1):
            now, member = asyncio.get_running_loop().time(), self.member
            until = now + (deadline - now) / left if repeatable else deadline
            try:
                return await self._send(member, path, body, until)
            except StoreUnavailable as error:
                if error.reason == GONE:
                    raise
                self._switch_from(member)
                unsent = isinstance(error.__cause__, aiohttp.ClientConnectorError)
                if left == 1 or not (repeatable or unsent):
                    raise
        raise AssertionError

    async def watch(self, body: str) -> aiohttp.ClientResponse:
        """Open a stream of events from the current member."""
        headers = {"Grpc-Metadata-Hasleader": "true"}  # else a member without a leader just stays silent
        if self._auth_token:
            headers["Authorization"] = self._auth_token
        try:
            url = f"{self.member}/v3/watch"
            return await self._session.post(url, data=body, headers=headers, read_bufsize=2**20)
        except (aiohttp.ClientError, OSError) as error:
            raise no_connection(error) from error

    async def _send(self, member: str, path: str, body: Json, until: float) -> Json:
        signed = self._auth_token
        if signed is None and self._source.user is not None:
            signed = await self._sign_in(member, until)
        said = await self._post(member, path, body, until, signed)
        if signed and any(part in str(said.get("message")) for part in SIGN_IN):
            said = await self._post(member, path, body, until, await self._sign_in(member, until))
        if "error" in said:
            raise refusal_of(said)
        return said

    async def _sign_in(self, member: str, until: float) -> str:
        who = {"name": self._source.user, "password": self._source.password}
        said = await self._post(member, "auth/authenticate", who, until, None)
        if "token" not in said:
            raise refusal_of(said)
        self._auth_token = str(said["token"])
        return self._auth_token

    async def _post(self, member: str, path: str, body: Json, until: float, signed: str | None) -> Json:
        loop = asyncio.get_running_loop()
        began, headers = loop.time(), {"Authorization": signed} if signed else None
        try:
            async with (
                asyncio.timeout_at(until),
                self._session.post(f"{member}/v3/{path}", data=json.dumps(body), headers=headers) as answer,
            ):
                said, refused = json.loads(await answer.read()), answer.status != 200
        except TimeoutError:
            raise timed_out(loop.time() - began).error() from None
        except (aiohttp.ClientError, OSError, RuntimeError) as error:  # RuntimeError: the session was closed
            raise no_connection(error) from error
        except ValueError:
            said, refused = None, True
        if not isinstance(said, dict):
            raise StoreRejected(
                f"{member} does not answer as etcd's JSON gateway does: correct the URL, or start etcd with"
                " --enable-grpc-gateway",
                reason="unknown answer",
            )
        if refused:
            said.setdefault("error", said.get("message"))  # etcd 3.6 and newer leave this field out
        return said

    def _switch_from(self, member: str) -> None:
        urls = self._source.urls
        if self.member == member and len(urls) > 1:  # else another call has already switched
            self.member = urls[(urls.index(member) + 1) % len(urls)]
            self.on_move()

    async def aclose(self) -> None:
        """Close all connections."""
        await self._session.close()

    def abandon(self) -> None:
        """Drop all connections without warnings, since their event loop will never run again."""
        connector = self._session.connector
        self._session.detach()
        if isinstance(connector, aiohttp.TCPConnector):
            idle = [protocol for row in connector._conns.values() for protocol, _ in row]  # noqa: SLF001
            for protocol in {*idle, *connector._acquired}:  # noqa: SLF001
                close_dead_socket(protocol.transport)
            connector._closed = True  # noqa: SLF001
