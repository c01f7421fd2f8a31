"""The store behind `aioelect.redispy`, which uses the same keys and values as redis-py's Lock.

It keeps no queue on the server, because redis-py's Lock wouldn't join that queue and would starve.
"""

from contextlib import AbstractContextManager
from weakref import WeakKeyDictionary

from aioelect._core.protocols import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock
from aioelect.stores._redis.client.connections import Connections
from aioelect.stores._redis.client.transport import Command
from aioelect.stores._redis.errors import checked, failed, unexpected
from aioelect.stores._redis.keys import FENCE_MS, milliseconds
from aioelect.stores._redis.requests import highest_token
from aioelect.stores._redis.script_registry import Script, ScriptRegistry

_SCRIPT = Script("redispy")
# A lock whose value begins with this prefix is held by aioelect, so its release will publish a notification.
_MARK = "ae10ec70"
# While aioelect holds a lock, waiters still poll, but slowly. redis-py's Lock can release that lock if it is given the
# lock's value, and it publishes no notification.
_SLOW_POLL = 1.0

_highest_tokens: WeakKeyDictionary[Connections, int] = WeakKeyDictionary()


class RedisPyStore:
    """A `Store` whose locks are mutually exclusive with those of redis-py.

    A store that has a `chosen_value`, or whose key never expires, serves only one acquisition.

    Attributes:
        expires: whether the key expires after the claim's ttl, or never.
        has_released: whether Redis has answered a release.
    """

    def __init__(self, connections: Connections, sleep: float, chosen_value: bytes | None, *, expires: bool) -> None:
        self.expires = expires
        self.has_released = False
        self._was_granted = False
        self._unanswered = 0  # counts the acquisitions that may still reach Redis
        self._connections = connections
        self._scripts = ScriptRegistry(connections)
        self._sleep = sleep
        self._chosen_value = chosen_value

    def value(self, claim: Claim) -> bytes:
        """Return the value to store in the lock's key, which redis-py calls the token.

        This is the value that the user has chosen, if any. Otherwise it is derived from `claim.owner`, and looks like
        the UUID4 that redis-py would generate.
        """
        owner = claim.owner
        return self._chosen_value or f"{_MARK}{owner[8:12]}4{owner[13:16]}8{owner[17:]}".encode()

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        try:
            reply = await self._run("acquire", claim, timeout)
        except BaseException:
            self._unanswered += 1
            raise
        match reply:
            case int(token):
                _highest_tokens[self._connections] = highest_token(_highest_tokens.get(self._connections, 0), token)
                self._was_granted = True
                return Granted(token)
            case [int(pttl), int(marked)]:
                pause = max(self._sleep, _SLOW_POLL) if marked else self._sleep
                return Held(pause if pttl < 0 else min(pause, pttl / 1000))
        raise unexpected(reply, claim.name)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        return await self._if_ours("renew", claim, timeout)

    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0.0, timeout: float) -> bool:
        held = await self._if_ours("release", claim, timeout)
        self.has_released = True
        return held

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        (found,) = await self._connections.execute(name, ("GET", name), timeout=timeout)
        return None if checked(found, name) is None else Holder(None, None, None)

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        return self._connections.watch(_channel(name, self._connections.db), hint, waiter)

    async def aclose(self) -> None:
        await self._connections.aclose()

    async def _if_ours(self, request: str, claim: Claim, timeout: float) -> bool:
        deadline = clock.now() + timeout
        reply = await self._run(request, claim, timeout)
        if failed(reply, "tryagain") and not self._chosen_value:
            reply = await self._run(request, claim, deadline - clock.now(), fence=False)
        return not failed(reply, "wrongtype") and checked(reply, claim.name) == 1

    async def _run(self, request: str, claim: Claim, timeout: float, *, fence: bool = True) -> object:
        name = claim.name
        ttl = milliseconds(claim.ttl)
        highest = _highest_tokens.get(self._connections, 0)
        keys = [name, _beside(name, "term")] if fence else [name]
        if fence and not self.expires and (request == "acquire" or self._unanswered):
            keys.append(_beside(name, f"retries:{claim.owner[:16]}"))  # an error may quote a key, and owners are secret
        who = self.value(claim), int(bool(self._chosen_value)), int(self._was_granted), claim.owner
        args = request, _channel(name, self._connections.db), FENCE_MS, *who, ttl, int(self.expires), highest, _MARK
        return await self._scripts.run(_SCRIPT, keys, (*args, self._unanswered), timeout=timeout)


def cleanup_command(name: str, db: int) -> Command:
    """Return the command that completes a release by redis-py's script: it wakes waiters, and expires the counter."""
    return "EVAL", _SCRIPT.source, 2, name, _beside(name, "term"), "cleanup", _channel(name, db), FENCE_MS


def _channel(name: str, db: int) -> str:
    return _beside(name, f"events:{db}")


def _beside(name: str, suffix: str) -> str:
    """Return the name of an auxiliary key or channel that is in the same cluster slot as the lock.

    The slots differ if the lock's name contains "}" but has no hash tag, because such a name can't be put in braces.
    """
    has_tag = name.partition("{")[2].find("}") > 0
    return f"{name}:aioelect:{suffix}" if has_tag else f"{{{name}}}:aioelect:{suffix}"
