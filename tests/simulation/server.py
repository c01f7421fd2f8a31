"""A Redis server with its own clock. It speaks RESP2, and runs the real scripts in Lua 5.1, as Redis does."""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import hiredis
from lupa import lua51

from simulation.keyspace import Keyspace, Reply, ReplyError

_CONDITIONAL_DELETES = {"DELEX", "DELIFEQ"}


class Server:
    """Executes commands at once, and never loses a write unless it is restarted without its data.

    Args:
        clock: a function that returns the server's wall-clock time, in seconds.
        conditional_delete: "DELEX" as in Redis 8.4, "DELIFEQ" as in Valkey 9, or None as in older servers.
    """

    def __init__(self, name: str, clock: Callable[[], float], conditional_delete: str | None = None) -> None:
        self.name = name
        self.clock = clock
        self.keyspace = Keyspace(self._milliseconds)
        self.sessions: list[Session] = []
        self.running = True
        self.requests = 0
        self._unknown = _CONDITIONAL_DELETES - {conditional_delete}
        self._starts = 1
        self._started_at = clock()
        self._scripts: dict[bytes, Callable[[], object]] = {}
        self._lua = lua51.LuaRuntime(encoding=None)
        self._lua.globals()[b"redis"] = self._lua.table_from(
            {
                b"call": self._call,
                b"pcall": self._pcall,
                b"error_reply": lambda text: self._lua.table_from({b"err": text}),
            }
        )

    def stop(self) -> None:
        self.running = False
        for session in list(self.sessions):
            session.close()

    def start(self, *, keep_data: bool) -> None:
        self.running = True
        self._starts += 1
        self._started_at = self.clock()
        self._scripts.clear()
        if not keep_data:
            self.flush()

    def flush(self) -> None:
        self.keyspace = Keyspace(self._milliseconds)

    def execute(self, command: Sequence[bytes]) -> Reply:
        """Return the reply to a command. A command that is not simulated raises, so that the gap is noticed."""
        name, args = command[0].decode().upper(), command[1:]
        if name in self._unknown:
            return ReplyError(f"ERR unknown command '{name}'")
        method: Callable[..., Reply] | None = getattr(self, name, None) or getattr(self.keyspace, name, None)
        if method is None:
            raise NotImplementedError(f"add {name} to the simulated server")
        try:
            return method(*args)
        except ReplyError as error:
            return error

    # ruff: noqa: N802

    def TIME(self) -> Reply:
        return [b"%d" % part for part in divmod(int(self.clock() * 1_000_000), 1_000_000)]

    def INFO(self, section: bytes) -> Reply:
        run_id = hashlib.sha1(f"{self.name} {self._starts}".encode(), usedforsecurity=False).hexdigest()
        return f"run_id:{run_id}\r\nuptime_in_seconds:{int(self.clock()) - int(self._started_at)}\r\n".encode()

    def PUBLISH(self, channel: bytes, message: bytes) -> Reply:
        subscribers = [session for session in self.sessions if channel in session.channels]
        for session in subscribers:
            session.send(encode([b"message", channel, message]))
        return len(subscribers)

    def EVAL(self, source: bytes, *args: bytes) -> Reply:
        sha = hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()
        if sha not in self._scripts:
            self._scripts[sha] = self._lua.compile(source)
        return self.EVALSHA(sha, *args)

    def EVALSHA(self, sha: bytes, key_count: bytes, *args: bytes) -> Reply:
        if sha not in self._scripts:
            raise ReplyError("NOSCRIPT No matching script. Please use EVAL.")
        variables = self._lua.globals()
        variables[b"KEYS"] = self._lua.table(*args[: int(key_count)])
        variables[b"ARGV"] = self._lua.table(*args[int(key_count) :])
        return _from_lua(self._scripts[sha]())

    def _milliseconds(self) -> int:
        return int(self.clock() * 1000)

    def _call(self, *args: bytes | float) -> object:
        reply = self.execute(_command(args))
        if isinstance(reply, Exception):
            raise reply
        return self._to_lua(reply)

    def _pcall(self, *args: bytes | float) -> object:
        return self._to_lua(self.execute(_command(args)))

    def _to_lua(self, reply: Reply) -> object:
        match reply:
            case None:
                return False
            case int() | bytes():
                return reply
            case str():
                return self._lua.table_from({b"ok": reply.encode()})
            case Exception():
                return self._lua.table_from({b"err": str(reply).encode()})
        return self._lua.table(*map(self._to_lua, reply))


class Session:
    """The server's end of a connection. `send` writes bytes to the client, and empty bytes close the connection."""

    def __init__(self, server: Server, send: Callable[[bytes], None]) -> None:
        self.send = send
        self.channels: set[bytes] = set()
        self._server = server
        self._parser = hiredis.Reader()
        server.sessions.append(self)

    def receive(self, data: bytes) -> list[tuple[list[bytes], Reply]]:
        """Execute the commands in `data` and send their replies. Return both, for the timeline."""
        if not data or self not in self._server.sessions:
            self.close()
            return []
        self._parser.feed(data)
        exchanges = [(command, reply) for command in iter(self._parser.gets, False) for reply in self._execute(command)]
        self.send(b"".join(encode(reply) for _, reply in exchanges))
        return exchanges

    def close(self) -> None:
        if self in self._server.sessions:
            self._server.sessions.remove(self)
            self.send(b"")

    def _execute(self, command: list[bytes]) -> list[Reply]:
        self._server.requests += 1
        name = command[0].lower()
        if name not in (b"subscribe", b"unsubscribe"):
            return [self._server.execute(command)]
        replies: list[Reply] = []
        for channel in command[1:]:
            (self.channels.add if name == b"subscribe" else self.channels.discard)(channel)
            replies.append([name, channel, len(self.channels)])
        return replies


def encode(reply: Reply) -> bytes:
    """Return a reply in RESP2."""
    match reply:
        case None:
            return b"$-1\r\n"
        case int():
            return b":%d\r\n" % reply
        case bytes():
            return b"$%d\r\n%b\r\n" % (len(reply), reply)
        case str():
            return f"+{reply}\r\n".encode()
        case Exception():
            return f"-{reply}\r\n".encode()
    return b"*%d\r\n" % len(reply) + b"".join(map(encode, reply))


def _command(args: Sequence[bytes | float]) -> list[bytes]:
    return [arg if isinstance(arg, bytes) else b"%.17g" % arg for arg in args]


def _from_lua(value: Any) -> Reply:
    match value:
        case None | False:
            return None
        case int() | float():
            return int(value)
        case bytes():
            return value
    if value[b"err"]:
        return ReplyError(value[b"err"].decode())
    if value[b"ok"]:
        return str(value[b"ok"].decode())
    items: list[Reply] = []
    while (item := value[len(items) + 1]) is not None:
        items.append(_from_lua(item))
    return items
