"""Loads and runs the Lua scripts, and picks DELEX or its fallback.

No script has a shebang: Redis 6.2 can't parse one, and a full server would refuse to renew and release.
"""

import hashlib
from collections.abc import Sequence
from functools import cached_property
from importlib import resources

from aioelect._util import clock
from aioelect.errors import StoreUnavailable
from aioelect.stores.redis.connections import Connections
from aioelect.stores.redis.errors import failed
from aioelect.stores.redis.pipeline import Command


class Script:
    """Files from the folder `lua`, joined. They are read on first use."""

    def __init__(self, *files: str) -> None:
        self._files = files

    @cached_property
    def source(self) -> bytes:
        """The text for EVAL."""
        folder = resources.files("aioelect.stores.redis") / "lua"
        return b"".join((folder / f"{file}.lua").read_bytes() for file in self._files)

    @cached_property
    def sha(self) -> str:
        """The digest for EVALSHA."""
        return hashlib.sha1(self.source, usedforsecurity=False).hexdigest()


ACQUIRE = Script("queue", "acquire")
RENEW = Script("renew")
RELEASE = Script("queue", "release")
HOLDER = Script("holder")
WRITE_RECORD = Script("write_record")


class ScriptRegistry:
    """Runs scripts on the servers of one client. An error reply is returned as a `Failure`."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._deletes = ["DELEX", "DELIFEQ"]  # of Redis 8.4 and Valkey 9; those that haven't been refused yet
        self._delete_works = False

    async def run(self, script: Script, keys: Sequence[str], args: Command, *, timeout: float) -> object:
        """Run a script on the server of its first key, and return the reply."""
        (reply,) = await self._run_after((), script, keys, args, timeout)
        return reply

    async def release(
        self, script: Script, keys: Sequence[str], args: Command, *, value: str | bytes, timeout: float
    ) -> object:
        """Delete the first key if it contains `value`. Return 1 if it did, or else the script's reply.

        The script follows the server's own command in the same round trip. It wakes the next waiter, and is the
        fallback too, so trying a command that the server lacks costs no time.
        """
        if not self._deletes:
            return await self.run(script, keys, args, timeout=timeout)
        name = self._deletes[0]
        delete: Command = (name, keys[0], "IFEQ", value) if name == "DELEX" else (name, keys[0], value)
        try:
            deleted, reply = await self._run_after((delete,), script, keys, args, timeout)
        except StoreUnavailable:
            if not self._delete_works:  # a proxy may hang up on a command that it doesn't know
                self._deletes = []
            raise
        if isinstance(deleted, int):
            self._delete_works = True
        elif failed(deleted, "unknown command", "noperm", "other") and not failed(reply, "wrongtype"):
            self._deletes = [other for other in self._deletes if other != name]
            self._delete_works = False
        return 1 if deleted == 1 else reply

    async def _run_after(
        self, first: Sequence[Command], script: Script, keys: Sequence[str], args: Command, timeout: float
    ) -> list[object]:
        execute, deadline = self._connections.execute, clock.now() + timeout
        call = len(keys), *keys, *args
        replies = await execute(keys[0], *first, ("EVALSHA", script.sha, *call), timeout=timeout)
        if failed(replies[-1], "noscript"):  # EVAL loads it too, and unlike SCRIPT LOAD it passes proxies
            replies[-1:] = await execute(keys[0], ("EVAL", script.source, *call), timeout=deadline - clock.now())
        return replies
