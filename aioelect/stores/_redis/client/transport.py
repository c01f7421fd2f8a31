"""Carries commands to a server, and passes each parsed reply to a callback.

redis-py's connections are built on streams, which need a reading and a writing task, and so double the number of event
loop iterations per request. For its three standard connection classes, we therefore take only the settings, and open
the socket ourselves. Any other class, such as fakeredis's, is used as it is.

Writes need no flow control, because a connection that doesn't respond gets no further requests (see `pipeline`).
"""

import asyncio
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol, cast

import hiredis
from redis import exceptions
from redis.asyncio import Connection, SSLConnection, UnixDomainSocketConnection
from redis.asyncio.connection import AbstractConnection, DefaultParser
from redis.credentials import UsernamePasswordCredentialProvider

from aioelect._util.tasks import Signal
from aioelect.stores._redis.client.dial import dial

Command = tuple[str | bytes | int, ...]
# Receives a reply or a `ResponseError`. If it raises an exception, the connection ends with that exception.
OnReply = Callable[[object], None]

_STANDARD_CLASSES = Connection, SSLConnection, UnixDomainSocketConnection
_BUFFER_SIZE = 65536


class ServerCheck(NamedTuple):
    """The last command of a handshake, and a function that raises an error if the reply comes from the wrong server."""

    command: Command
    verify: Callable[[object], None]


class Transport(Protocol):
    """One connection to a server."""

    async def connect(self) -> None:
        """Open the connection, authenticate, select the database, and run the `ServerCheck` if there is one."""

    def write(self, data: bytes) -> None:
        """Send packed commands, without waiting."""

    async def run(self) -> None:
        """Deliver replies until the connection ends, and then raise the reason."""

    async def aclose(self) -> None:
        """Close the connection, without waiting for the server."""


def transport_for(connection: AbstractConnection, on_reply: OnReply, check: ServerCheck | None = None) -> Transport:
    """Return a transport with the settings of a redis-py connection that is not open."""
    if type(connection) in _STANDARD_CLASSES and not connection.redis_connect_func:
        return _DirectTransport(connection, on_reply, check)
    return _RedisPyTransport(connection, on_reply, check)


def pack(commands: Iterable[Command]) -> bytes:
    """Encode commands in Redis's protocol."""
    return b"".join(map(hiredis.pack_command, commands))  # type: ignore[arg-type]  # the stub allows only 1-tuples


class _DirectTransport(asyncio.BufferedProtocol):
    def __init__(self, settings: AbstractConnection, on_reply: OnReply, check: ServerCheck | None) -> None:
        self._settings = settings
        self._check = check
        self._on_reply = on_reply
        self._buffer = memoryview(bytearray(_BUFFER_SIZE))
        self._parser = hiredis.Reader(protocolError=exceptions.InvalidResponse, replyError=DefaultParser.parse_error)
        self._socket: asyncio.Transport | None = None
        self._handshake_replies: list[object] = []
        self._handshake_pending = 0
        self._error: Exception | None = None
        self._changed = Signal()

    async def connect(self) -> None:
        credentials = await _credentials(self._settings)
        try:
            await self._open()
        except OSError as error:  # its text contains no secret
            raise exceptions.ConnectionError(f"can't connect to {_address(self._settings)}: {error}") from None
        try:
            await self._handshake(credentials)
        except exceptions.AuthenticationWrongNumberOfArgsError:  # some proxies don't accept a user name
            await self._handshake(credentials[-1:])

    def write(self, data: bytes) -> None:
        if self._socket and not self._socket.is_closing():
            self._socket.write(data)

    async def run(self) -> None:
        while self._error is None:
            await self._changed.wait()
        raise self._error

    async def aclose(self) -> None:
        self._end(exceptions.ConnectionError("the connection was closed"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._socket = None
        self._end(exceptions.ConnectionError(f"lost the connection to {_address(self._settings)}: {exc or 'closed'}"))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._parser.feed(self._buffer[:nbytes].tobytes())
        try:
            while self._error is None and (reply := self._parser.gets()) is not False:
                self._receive(reply)
        except Exception as error:  # noqa: BLE001 - raised by `connect()` or `run()`
            self._end(error)

    async def _open(self) -> None:
        settings = self._settings
        loop = asyncio.get_running_loop()
        if isinstance(settings, UnixDomainSocketConnection):
            await loop.create_unix_connection(lambda: self, settings.path)
            return
        assert isinstance(settings, Connection)
        tls = settings.ssl_context.get() if isinstance(settings, SSLConnection) else None
        transport = await dial(self, settings.host, settings.port, tls)
        if settings.socket_keepalive and not transport.is_closing() and (sock := transport.get_extra_info("socket")):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in cast("dict[int, int]", settings.socket_keepalive_options).items():
                sock.setsockopt(socket.IPPROTO_TCP, option, value)

    async def _handshake(self, credentials: Sequence[str]) -> None:
        """Set up the connection in one round trip, and raise the first error."""
        commands: list[Command] = [("AUTH", *credentials)] if credentials else []
        if self._settings.client_name:
            commands.append(("CLIENT", "SETNAME", self._settings.client_name))
        if self._settings.db:
            commands.append(("SELECT", self._settings.db))
        if self._check:
            commands.append(self._check.command)
        self._handshake_replies = []
        self._handshake_pending = len(commands)
        self.write(b"".join(self._settings.pack_commands(commands)))  # in the client's encoding
        await self._changed.wait_until(lambda: not self._handshake_pending or self._error is not None)
        for outcome in *self._handshake_replies, self._error:
            if isinstance(outcome, Exception):
                raise outcome
        if self._check:
            self._check.verify(self._handshake_replies[-1])

    def _receive(self, reply: object) -> None:
        if self._handshake_pending:
            self._handshake_pending -= 1
            self._handshake_replies.append(reply)
            self._changed.notify()
        elif isinstance(reply, exceptions.ConnectionError):  # like redis-py, disconnect after NOAUTH or LOADING
            raise reply
        else:
            self._on_reply(reply)

    def _end(self, error: Exception) -> None:
        self._error = self._error or error
        self._changed.notify()
        if self._socket:
            self._socket.abort()
            self._socket = None


async def _credentials(settings: AbstractConnection) -> Sequence[str]:
    if not (settings.credential_provider or settings.username or settings.password):
        return ()
    provider = settings.credential_provider or UsernamePasswordCredentialProvider(settings.username, settings.password)
    if hasattr(provider, "get_credentials_async"):  # redis-py 5.0 has only the synchronous method
        return await provider.get_credentials_async()
    return provider.get_credentials()


def _address(settings: AbstractConnection) -> str:
    if isinstance(settings, Connection):
        return f"{settings.host}:{settings.port}"
    return cast(UnixDomainSocketConnection, settings).path


class _RedisPyTransport:
    def __init__(self, connection: AbstractConnection, on_reply: OnReply, check: ServerCheck | None) -> None:
        self._connection = connection
        self._check = check
        self._on_reply = on_reply
        self._unsent: asyncio.Queue[bytes] = asyncio.Queue()

    async def connect(self) -> None:
        await self._connection.connect()  # type: ignore[no-untyped-call]
        if self._check:
            await self._connection.send_command(*self._check.command)
            self._check.verify(await self._connection.read_response())

    def write(self, data: bytes) -> None:
        self._unsent.put_nowait(data)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_sending())
            while True:
                try:
                    reply = await self._connection.read_response()
                except exceptions.ResponseError as error:
                    reply = error
                self._on_reply(reply)

    async def aclose(self) -> None:
        await self._connection.disconnect(nowait=True)

    async def _keep_sending(self) -> None:
        while True:
            data = await self._unsent.get()
            if not self._connection.is_connected:  # redis-py would reconnect, and replies would be mismatched
                raise exceptions.ConnectionError("the connection was closed")
            await self._connection.send_packed_command(data, check_health=False)
