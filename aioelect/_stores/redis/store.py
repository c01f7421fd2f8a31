"""The store on Redis: implements `aioelect.store.Store`.

Creating one touches neither an event loop nor the network. Within an event loop, all stores with equal settings share
their connections and the subscription, until `aclose`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Self

from aioelect._claim.tokens import floors_of
from aioelect._errors import StoreError
from aioelect._stores.channel import Subscription
from aioelect._stores.failure import errors_about, timed_out
from aioelect.store import Capabilities, Claim, Contended, Granted, Refused, Released, Renewed

from . import wire
from .connections import Connections
from .errors import ErrorReply
from .fast_path import FastPath
from .runtime import Origin, open_here, runtime_of
from .scripts import SLOT_MOVING, Route, ScriptOverride, acquire_apart, evaluate, renew_apart
from .wire import Command, RequestTemplates, Script, ScriptKeys

if TYPE_CHECKING:
    from aioelect._stores.redis.registry import RedisRegistry

_NOBODY_TOLD = Released(0)
_MAX_TEMPLATES = 1000  # sets of packed requests to keep: one for each length of name, identity and ttl


class RedisStore:
    """Keeps claims in Redis: on one server, on a master behind sentinels, or in a cluster."""

    capabilities = Capabilities()

    def __init__(self, origin: Origin, address: Hashable, prefix: str) -> None:
        self.origin = origin
        self.prefix = prefix
        self.keys_of = partial(wire.keys_of, prefix, origin.db)
        self.key = str((address, prefix))  # a string caches its hash, a tuple does not
        self.floors = floors_of(self.key)
        self._templates: dict[tuple[object, ...], RequestTemplates] = {}

    def __repr__(self) -> str:
        return f"<RedisStore {self.key}>"

    def fast_path(self) -> FastPath | Self:
        """Return the fast path for the running event loop. A subclass has none, and returns itself."""
        return FastPath(self) if type(self) is RedisStore else self

    @property
    def registry(self) -> RedisRegistry:
        """What elections, schedules and partitions keep beside the claims."""
        from aioelect._stores.redis.registry import RedisRegistry  # noqa: PLC0415 - locks do without it

        return RedisRegistry(self)

    async def acquire(
        self, claim: Claim, *, limit: float, override: ScriptOverride | None = None
    ) -> Granted | Contended:
        """Claim the name if it is free."""
        keys, deadline = self.keys_of(claim.name), monotonic() + limit
        arguments = wire.acquire_args(claim, keys, self.floors.get(claim.name, 0))
        script, script_keys, more, needs_all_keys = override or ScriptOverride(wire.ACQUIRE, keys.claim_and_fence, ())
        with errors_about(claim.name, claim.owner):
            route = self.route(limit)
            try:
                reply = await evaluate(route, script, script_keys, (*arguments, *more), deadline)
                answer = wire.acquired(reply, keys.claim)
            except StoreError as error:
                if needs_all_keys or error.reason != SLOT_MOVING:
                    raise
                answer = await acquire_apart(route, keys, claim, arguments, deadline)
        self.remember_token(claim.name, answer.token if isinstance(answer, Granted) else answer.holder.token)
        return answer

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Renew the claim if it is ours."""
        with errors_about(claim.name, claim.owner):
            route, keys, deadline = self.route(limit), self.keys_of(claim.name), monotonic() + limit
            try:
                reply = await evaluate(route, wire.RENEW, keys.claim_and_fence, wire.renew_args(claim), deadline)
                return wire.renewed(reply)
            except StoreError as error:
                if error.reason != SLOT_MOVING:
                    raise
            return await renew_apart(route, keys, claim, deadline)

    async def renew_all(self, claims: Sequence[Claim], *, limit: float) -> Sequence[Renewed | Refused | StoreError]:
        """Renew many claims: in one write to a single server, with a request for each in a cluster."""
        route, deadline = self.route(limit), monotonic() + limit
        if not isinstance(route, Connections):
            return await asyncio.gather(*(self._renewed(claim, limit) for claim in claims))
        request = tuple(self.templates_for(claim).renewal(claim) for claim in claims)
        replies = await route.exchange(self.keys_of(claims[0].name).claim, request, deadline)
        failed = [claim for claim, reply in zip(claims, replies, strict=True) if type(reply) is ErrorReply]
        again = iter(await asyncio.gather(*(self._renewed(claim, deadline - monotonic()) for claim in failed)))
        return [next(again) if type(reply) is ErrorReply else wire.renewed(reply) for reply in replies]

    async def _renewed(self, claim: Claim, limit: float) -> Renewed | Refused | StoreError:
        try:
            return await self.renew(claim, limit=limit)
        except StoreError as error:
            return error

    async def release(
        self, claim: Claim, *, keep: float = 0.0, limit: float, override: ScriptOverride | None = None
    ) -> Released | Refused:
        """Release the claim if it is ours."""
        deadline = monotonic() + limit
        with errors_about(claim.name, claim.owner):
            connection = self.route(limit).ready(claim.name.encode())
            if override is None and not keep and connection is not None and connection.native:
                fast_path = FastPath(self)
                fast_path.prepare(claim)
                if (answer := await fast_path.release(claim, limit=limit)) is not None:
                    return answer
            # The fast path is not possible, or gave no clear yes. The script also tells who holds the name.
            return await self.release_by_script(claim, keep=keep, limit=deadline - monotonic(), override=override)

    async def release_by_script(
        self, claim: Claim, *, keep: float = 0.0, limit: float, override: ScriptOverride | None = None
    ) -> Released | Refused:
        """Release the claim by a script, which works on every server."""
        route, keys, deadline = self.route(limit), self.keys_of(claim.name), monotonic() + limit
        script, script_keys, more, needs_all_keys = override or ScriptOverride(wire.RELEASE, keys.claim_and_fence, ())
        arguments = *wire.release_args(claim, keys, keep), *more
        try:
            reply = await evaluate(route, script, script_keys, arguments, deadline)
        except StoreError as error:
            if needs_all_keys or error.reason != SLOT_MOVING:
                raise
            reply = await evaluate(route, script, (keys.claim,), arguments, deadline)
        answer = wire.released(reply)
        return self.given_up(claim, answer.told) if isinstance(answer, Released) else answer

    def given_up(self, claim: Claim, receivers: object) -> Released:
        """Return the answer for a released claim, whose notice reached so many `receivers`."""
        if not (isinstance(receivers, int) and receivers):
            return _NOBODY_TOLD
        channel = self.keys_of(claim.name).channel
        return Released(receivers - runtime_of(self.origin).notices.listening(channel))  # our own does not count

    async def run(
        self, name: str, script: Script, keys: ScriptKeys, arguments: Command, *, limit: float, owner: str = ""
    ) -> object:
        """Run another script about a name, and return its reply. Errors hold the name, and never the owner value."""
        with errors_about(name, owner):
            return await evaluate(self.route(limit), script, keys, arguments, monotonic() + limit)

    def route(self, limit: float) -> Route:
        """Return the connections of the running event loop. Fail if `limit` leaves no time."""
        if limit <= 0:
            raise timed_out(limit).error()
        return runtime_of(self.origin).route

    def remember_token(self, name: str, token: int | None) -> None:
        """Remember a token of this name, ours or another holder's, so that the next one is higher."""
        if token is not None:
            self.floors.remember(name, token)

    def watch(self, name: str) -> Subscription:
        """Subscribe to the notices of a name."""
        return runtime_of(self.origin).notices.watch(self.keys_of(name).channel)

    async def aclose(self) -> None:
        """Close the connections in the running event loop, for all stores with the same settings."""
        await open_here.close(self.origin.key)

    def templates_for(self, claim: Claim) -> RequestTemplates:
        """Return the packed requests for claims like this one."""
        alike = len(claim.name.encode()), len(claim.owner.encode()), claim[2:]
        templates = self._templates.get(alike)
        if templates is None:
            if len(self._templates) >= _MAX_TEMPLATES:
                self._templates.clear()
            templates = self._templates[alike] = RequestTemplates(self.keys_of, claim)
        return templates
