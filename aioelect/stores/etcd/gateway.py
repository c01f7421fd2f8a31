"""A client of etcd's JSON gateway, which sends bytes as base64 and numbers as strings, and omits empty fields."""

import asyncio
import base64
import json
import ssl
from collections.abc import Sequence
from typing import Any

import aiohttp

from aioelect._util import clock
from aioelect.errors import StoreRejected, StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores._watchers import Watchers
from aioelect.stores.etcd.errors import from_reply, translated

Json = dict[str, Any]

_CONNECTIONS = 16  # for urgent requests, and as many for the others
_CONNECT_TIMEOUT = 5.0
_SILENCE = 60.0  # a stream that is silent for this long may be dead, and is opened anew


def encode(text: str) -> str:
    """Return a key or value as the gateway takes it."""
    return base64.b64encode(text.encode()).decode()


def decode(field: str) -> str:
    """Return the text of a key or value."""
    return base64.b64decode(field).decode(errors="replace")


def below(folder: str) -> Json:
    """Return the range of the keys that begin with `folder` and a slash."""
    return {"key": encode(f"{folder}/"), "range_end": encode(f"{folder}0")}  # "0" follows "/"


def new_session(tls: ssl.SSLContext | None) -> aiohttp.ClientSession:
    """Return an empty pool of connections."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(ssl=tls or True),
        timeout=aiohttp.ClientTimeout(sock_read=_SILENCE),
        headers={"Grpc-Metadata-Hasleader": "true"},  # otherwise a member without a leader just stays silent
    )


class Gateway:
    """The requests of one store in one event loop. It stays with one member until that fails.

    All `watchers` share one stream of the changes below `prefix`. They watch a key, or the folder that it is in.
    """

    def __init__(
        self, urls: Sequence[str], login: Json | None, sessions: PerLoop[aiohttp.ClientSession], prefix: str
    ) -> None:
        self.watchers = Watchers(self._listen)
        self._urls = list(urls)  # the first is in use
        self._login = login
        self._prefix = prefix
        self._auth: dict[str, str] = {}
        self._logging_in = asyncio.Lock()
        self._slots = asyncio.Semaphore(_CONNECTIONS)
        self._urgent_slots = asyncio.Semaphore(_CONNECTIONS)
        self._stream: aiohttp.ClientResponse | None = None
        self._sessions = sessions
        self._closed = False

    async def call(self, path: str, body: Json, deadline: float, *, urgent: bool = False, once: bool = False) -> Json:
        """Return the reply of the first member that has one. With `once`, ask only one member.

        An `urgent` request never waits behind a crowd of others.
        """
        slots = self._urgent_slots if urgent else self._slots
        with translated():
            async with asyncio.timeout(deadline - clock.now()):
                await slots.acquire()
        try:
            *others, last = self._urls[:1] if once else self._urls
            for url in others:
                try:
                    return await self._call_member(url, path, body, (deadline - clock.now()) / 2)
                except StoreUnavailable as error:
                    if not _blames_member(error):
                        raise
            return await self._call_member(last, path, body, deadline - clock.now())
        finally:
            slots.release()

    async def aclose(self) -> None:
        """End the stream, and send no more requests."""
        await self.watchers.aclose()
        self._closed = True

    async def _call_member(self, url: str, path: str, body: Json, timeout: float) -> Json:
        if self._closed:
            raise StoreUnavailable("no connection to etcd: the store was closed", reason="connection")
        with self._sessions.use() as session:
            try:
                with translated():
                    async with asyncio.timeout(timeout):
                        return await self._post_as_user(url, path, body)
            except StoreUnavailable as error:
                if error.reason == "timeout":
                    self._sessions.retire(session)  # its other connections may be dead too
                if _blames_member(error) and url == self._urls[0]:
                    self._urls.append(self._urls.pop(0))
                    if self._stream:
                        self._stream.close()
                raise

    async def _post_as_user(self, url: str, path: str, body: Json) -> Json:
        if self._login is None:
            return await self._post(url, path, body, {})
        if auth := self._auth:
            try:
                return await self._post(url, path, body, auth)
            except StoreUnavailable as error:
                if error.reason != "authentication":
                    raise
        async with self._logging_in:  # checking a password is slow, so one request does it for all
            if self._auth is auth:
                reply = await self._post(url, "auth/authenticate", self._login, {})
                self._auth = {"Authorization": reply["token"]}
        return await self._post(url, path, body, self._auth)

    async def _post(self, url: str, path: str, body: Json, headers: dict[str, str]) -> Json:
        with self._sessions.use() as session:
            async with session.post(f"{url}/v3/{path}", json=body, headers=headers) as response:
                return _parse(await response.read(), response.status)

    async def _listen(self) -> None:
        # This finds a member that works, and logs in.
        await self.call("kv/range", {"key": encode(f"{self._prefix}/")}, clock.now() + _CONNECT_TIMEOUT)
        body, rest = {"create_request": below(self._prefix)}, b""
        with self._sessions.use() as session, translated():
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                self._stream = await session.post(f"{self._urls[0]}/v3/watch", json=body, headers=self._auth)
            async with self._stream as stream:
                async for chunk in stream.content.iter_any():  # a line may be too long for readline()
                    *lines, rest = (rest + chunk).split(b"\n")
                    for line in lines:
                        self._dispatch(_parse(line, stream.status)["result"])

    def _dispatch(self, message: Json) -> None:
        if message.get("canceled"):
            raise StoreUnavailable(f"etcd ended the watch ({message.get('cancel_reason')})")
        if message.get("created"):
            self.watchers.established()
        for event in message.get("events", ()):
            key = decode(event["kv"]["key"])
            self.watchers.changed(key)
            self.watchers.changed(key.rpartition("/")[0])


def _blames_member(error: StoreUnavailable) -> bool:
    return error.reason not in ("expired", "full")


def _parse(data: bytes, status: int) -> Json:
    try:
        reply = json.loads(data)
    except ValueError:
        reply = None
    match reply:
        case {"error": {"message": text} as error}:  # in a stream
            raise from_reply(error.get("grpc_code", error.get("code")), text)
        case {"code": code, "message": text}:
            raise from_reply(code, text)
        case {"header": _} | {"result": _} if status == 200:
            return dict(reply)
    if status >= 500 or status == 429:  # from a load balancer
        raise StoreUnavailable(f"etcd is unavailable (HTTP {status})", reason="connection")
    message = f"this is not etcd's JSON gateway (HTTP {status}): correct the URL, or pass etcd --enable-grpc-gateway"
    raise StoreRejected(message, reason="configuration")
