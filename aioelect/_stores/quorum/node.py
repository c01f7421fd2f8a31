"""One master of a quorum: a Redis store with the requests of a vote."""

from __future__ import annotations

import logging
from collections.abc import Awaitable
from typing import TypeVar

from aioelect._errors import StoreError, StoreUnavailable
from aioelect._stores.failure import errors_about
from aioelect._stores.redis import wire
from aioelect._stores.redis.settings import Settings
from aioelect._stores.redis.store import RedisStore
from aioelect.store import Claim, Contended, Holder

from .majority import Yes

_log = logging.getLogger("aioelect")

_VOTE, _RECORD, _WITHDRAW, COMMISSION = (
    (f"_stores/quorum/lua/{name}.lua",) for name in ("vote", "record", "withdraw", "commission")
)

T = TypeVar("T")

_ABSTAINS = "abstains"


class Node(RedisStore):
    """One master of a quorum. It knows nothing of the others."""

    def __init__(self, settings: Settings, prefix: str) -> None:
        super().__init__(settings, (settings.address, settings.db), prefix)
        self.run_id = b""  # the server's run id; empty if unknown
        self._register = register_of(prefix)
        address = settings.address
        self._label = ":".join(map(str, address[1:])) if isinstance(address, tuple) else str(address)
        self._failures = 0  # in a row
        self._logged_troubles: set[str] = set()  # the troubles that were logged and are not over

    def __str__(self) -> str:
        return self._label

    async def vote(self, claim: Claim, *, floor: int, turn: int, longest: float, limit: float) -> Yes | Holder:
        """Claim the name here if it is free; see `lua/vote.lua`."""
        keys = self.keys_of(claim.name)
        floor = max(floor, self.floors.get(claim.name, 0))
        arguments = *wire.renew_args(claim), b"%d" % floor, b"%d" % turn, wire.milliseconds(longest)
        script_keys = (*keys.with_suffixes(b"vote"), self._register)
        reply = await self.run(claim.name, _VOTE, script_keys, arguments, limit=limit, owner=claim.owner)
        with errors_about(claim.name):
            vote, self.run_id = _voted(reply, keys)
        self.remember_token(claim.name, vote.token)
        return vote

    async def record(self, claim: Claim, token: int, *, limit: float) -> bool:
        """Record the token that the majority has chosen; return False if the claim is not ours here."""
        keys, (value, _, retention) = self.keys_of(claim.name), wire.renew_args(claim)
        notice = b"1 acquired %d%b" % (token, wire.acquired_notice(claim))
        arguments = value, b"%d" % token, retention, keys.channel, notice
        return _done(
            await self.run(claim.name, _RECORD, keys.claim_and_fence, arguments, limit=limit, owner=claim.owner)
        )

    async def withdraw(self, claim: Claim, turn: int, *, limit: float) -> bool:
        """Delete the claim of a round, unless a later round has renewed it."""
        keys = self.keys_of(claim.name)
        arguments = wire.value_of(claim), b"%d" % turn, keys.channel, wire.released_notice(claim)
        script_keys = keys.with_suffixes(b"vote")
        return _done(await self.run(claim.name, _WITHDRAW, script_keys, arguments, limit=limit, owner=claim.owner))

    async def commission(self, longest: float, *, limit: float) -> None:
        """Let the node vote at once; see `lua/commission.lua`."""
        await self.run("", COMMISSION, (self._register,), (wire.milliseconds(longest),), limit=limit)

    async def answer_or_error(self, question: Awaitable[T]) -> T | StoreError:
        """Return the answer to a request, or the error that it raises. Log when the node fails and when it recovers."""
        try:
            answer = await question
        except Exception as exc:  # noqa: BLE001 - the other nodes can still decide
            error = exc if isinstance(exc, StoreError) else StoreUnavailable(f"the store failed: {type(exc).__name__}")
            if error.reason == _ABSTAINS:
                self._works("does not answer", "answers again")
                self._fails(_ABSTAINS, error)
            elif error.reason != "closed":
                self._failures += 1
                if self._failures >= 2:  # one failure may be a stale connection
                    self._fails("does not answer", error)
            return error
        self._works("does not answer", "answers again")
        if isinstance(answer, Yes):
            self._works(_ABSTAINS, "votes again")
        return answer

    # A quorum works without one of its nodes, so nobody would notice its failure until the next node fails. So the log
    # gets one line when a node's trouble begins, and one when it ends.

    def _fails(self, trouble: str, error: StoreError) -> None:
        if trouble not in self._logged_troubles:
            self._logged_troubles.add(trouble)
            _log.warning("a node of the quorum, %s, %s: %s", self, trouble, error)

    def _works(self, trouble: str, again: str) -> None:
        self._failures = 0
        if trouble in self._logged_troubles:
            self._logged_troubles.remove(trouble)
            _log.warning("a node of the quorum, %s, %s", self, again)


def register_of(prefix: str) -> bytes:
    """Return the key of a node's register; see `lua/vote.lua`. It has no braces, so no name has the same key."""
    return f"{prefix}:quorum".encode()


def _voted(reply: object, keys: wire.Keys) -> tuple[Yes | Holder, bytes]:
    """Read the reply of vote.lua: the vote and the server's run id."""
    match reply:
        case [1, bytes(run), token, int(recorded), *_]:
            return Yes(wire.required_number(token), bool(recorded)), run
        case [-3, _, int(left), *_]:
            raise StoreUnavailable(
                f"it restarted, lost its data or is new, so it may have forgotten locks: it votes in {left / 1000:.3f}"
                " s",
                reason=_ABSTAINS,
            )
        case [int(code), bytes(run), *described] if code != 1:
            answer = wire.acquired([code, *described], keys.claim)
            if isinstance(answer, Contended):
                return answer.holder, run
    raise wire.malformed()


def _done(reply: object) -> bool:
    """Read the reply of a script that only says whether it has done something."""
    match reply:
        case [int(done), *_]:
            return done == 1
    raise wire.malformed()
