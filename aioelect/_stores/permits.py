"""The permits of semaphores: numbered claims, of which the server picks a free one."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from time import monotonic
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from aioelect._errors import ConfigurationError, StoreError
from aioelect._stores.failure import errors_about
from aioelect._stores.redis import wire
from aioelect._stores.redis.fast_path import FastPath
from aioelect._stores.redis.scripts import SLOT_MOVING
from aioelect._stores.redis.store import RedisStore
from aioelect.store import Claim, Contended, Granted, Refused, Released, Renewed, Store

MOST = 9999
"""The most permits that a semaphore can have. The first acquisition after a long pause looks at each of them."""

_TAKE: wire.Script = ("_stores/lua/take_permit.lua",)
_GIVE: wire.Script = ("_stores/lua/give_permit.lua",)


class Permit(Claim):
    """A claim on any permit of a name. The store sets `number` when it grants one."""

    unanswered_tries = 0  # tries that may have taken a permit, or may still do so
    number: int | None = None

    @property
    def permit(self) -> int:
        """The number of the permit; 0 if none is known."""
        return self.number or 0

    @property
    def plain_claim(self) -> Claim:
        """The plain claim that the store keeps for this permit."""
        return self._replace(name=self.at(self.number))

    def at(self, number: object = "") -> str:
        """Return the name of a permit's plain claim. No lock can have it, and all permits are in one hash slot."""
        return f"{self.name}}}#{number}"


S = TypeVar("S", bound=Store)


class Permits(Generic[S]):
    """Keeps up to `permits` claims on each name, beside the plain claims of `store`. Base class for every store."""

    def __init__(self, store: S, permits: int) -> None:
        self._store = store
        self._permits = permits
        # The key has the number of permits. Tasks of one process queue for a semaphore of 1 as for a lock, and must not
        # block semaphores of the same name that allow more.
        self.key = f"{store.key} {permits} permits"
        self.capabilities, self.watch, self.aclose = store.capabilities, store.watch, store.aclose

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._permits} of {self._store!r}>"

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Renew the claim if it is ours."""
        assert isinstance(claim, Permit)
        with errors_about(claim.name):
            return await self._store.renew(claim.plain_claim, limit=limit)


class RedisPermits(Permits[RedisStore]):
    """Keeps permits in Redis."""

    def fast_path(self) -> PermitFastPath:
        """Return the fast path in the running event loop."""
        return PermitFastPath(self, self._store)

    async def acquire(self, claim: Claim, *, limit: float) -> Granted | Contended:
        """Claim a permit if one is free."""
        assert isinstance(claim, Permit)
        return self.read_take_reply(claim, await self._run(claim, _TAKE, self.take_args(claim), limit))

    def take_args(self, claim: Permit, last: bytes = b"") -> wire.Command:
        """Return ARGV for take_permit.lua, and count the try."""
        floor, again = b"%d" % self._store.floors.get(claim.name, 0), b"1" if claim.unanswered_tries else b"0"
        claim.unanswered_tries += 1
        return *wire.renew_args(claim), floor, self.key_prefix(claim), b"%d" % self._permits, again, last

    def read_take_reply(self, claim: Permit, reply: object) -> Granted | Contended:
        """Decode the reply of take_permit.lua."""
        answer = wire.acquired(reply, self.key_prefix(claim) + b"*}")
        match reply:
            case [1, _, int(number), *_] if isinstance(answer, Granted):
                claim.number = number
                self._store.remember_token(claim.name, answer.token)
            case [0, *_]:
                claim.unanswered_tries -= 1  # a clear no: this try has taken nothing
        return answer

    async def renew_all(self, claims: Sequence[Claim], *, limit: float) -> Sequence[Renewed | Refused | StoreError]:
        """Renew many claims."""
        plain_claims = [claim.plain_claim for claim in claims if isinstance(claim, Permit)]
        answers = await self._store.renew_all(plain_claims, limit=limit)
        for claim, answer in zip(claims, answers, strict=True):
            if isinstance(answer, StoreError):
                answer.name = claim.name
        return answers

    async def release(self, claim: Claim, *, keep: float = 0.0, limit: float) -> Released | Refused:
        """Release the claim if it is ours."""
        assert isinstance(claim, Permit)
        arguments = wire.release_args(claim, self._store.keys_of(claim.name), keep)
        number = b"" if claim.number is None else b"%d" % claim.number
        try:
            answer = wire.released(await self._run(claim, _GIVE, (*arguments, self.key_prefix(claim), number), limit))
        except StoreError as error:
            if error.reason != SLOT_MOVING or claim.number is None:
                raise
            # Without the script the set is not updated. It shows the permit as free when the ttl would have ended.
            return await self._store.release(claim.plain_claim, keep=keep, limit=limit)
        return self._store.given_up(claim, answer.told) if isinstance(answer, Released) else answer

    def key_prefix(self, claim: Permit) -> bytes:
        """Return what the keys of all permits begin with, up to the number."""
        return self._store.keys_of(claim.name).claim + b"#"

    def script_keys(self, claim: Claim) -> wire.ScriptKeys:
        """Return KEYS for both scripts."""
        return self._store.keys_of(claim.name).with_suffixes(b"permits", b"nobody")[2:]

    async def _run(self, claim: Claim, script: wire.Script, arguments: wire.Command, limit: float) -> object:
        return await self._store.run(
            claim.name, script, self.script_keys(claim), arguments, limit=limit, owner=claim.owner
        )


class PermitFastPath(FastPath):
    """The fast path for permits, in one event loop."""

    def __init__(self, permits: RedisPermits, store: RedisStore) -> None:
        super().__init__(store)
        self._permits = permits
        self._last = "", b""  # name and number of the permit that was released last: it is probably free

    def acquire(self, claim: Claim, *, limit: float) -> Awaitable[Granted | Contended | None]:
        """Claim a permit if one is free. The fast path sends the request before this returns."""
        assert isinstance(claim, Permit)
        connection = self._route.ready(claim.name.encode())
        if connection is None:
            self.prepare(claim)
            return self._permits.acquire(claim, limit=limit)
        (name, last), self._last = self._last, ("", b"")
        arguments = self._permits.take_args(claim, last if name == claim.name else b"")
        (request,) = wire.packed(wire.evalsha_command(_TAKE, self._permits.script_keys(claim), arguments))
        return connection.call(request, 1, monotonic() + limit, self._taken, claim)

    def _taken(self, claim: Permit, replies: list[object]) -> Granted | Contended | None:
        reply = replies[0]
        if type(reply) is list and len(reply) == 3 and reply[0] == 1:
            claim.number = reply[2]
            return self._acquired(claim, [reply[:2]])
        try:
            return self._permits.read_take_reply(claim, reply)
        except StoreError:
            return None

    def release(self, claim: Claim, *, limit: float) -> Awaitable[Released | Refused | None]:
        """Release the claim if it is ours. The fast path sends the request before this returns."""
        assert isinstance(claim, Permit)
        connection = self._route.ready(claim.name.encode())
        if connection is None or not connection.native:
            return self._permits.release(claim, limit=limit)
        number = b"%d" % claim.permit
        steps = wire.packed(
            wire.NATIVE[connection.native](self._permits.key_prefix(claim) + number + b"}", wire.value_of(claim)),
            (b"ZADD", self._permits.script_keys(claim)[0], b"XX", number, number),  # a hint that it is free
            (b"PUBLISH", self._store.keys_of(claim.name).channel, wire.released_notice(claim)),
        )
        return connection.call(b"".join(steps), len(steps), monotonic() + limit, self._given, claim)

    def _given(self, claim: Permit, replies: list[object]) -> Released | None:
        if (answer := self._released(claim, replies[::2])) is not None:
            self._last = claim.name, b"%d" % claim.permit
        return answer


_stores: WeakValueDictionary[tuple[Store, int], Store] = WeakValueDictionary()


def permit_store(store: Store, permits: int) -> Store:
    """Return a store that keeps up to `permits` claims on each name, beside the plain claims of `store`."""
    known = _stores.get((store, permits))
    if known is None:
        if type(store) is RedisStore:
            made: Store = RedisPermits(store, permits)
        elif (make := getattr(store, "with_permits", None)) is not None:
            made = make(permits)
        else:
            raise ConfigurationError(
                f"Semaphore doesn't work with {type(store).__name__}: use Redis, PostgreSQL or etcd",
                reason="store",
            )
        known = _stores[store, permits] = made
    return known
