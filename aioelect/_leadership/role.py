"""`RoleStore`: the store of an elector, which also lists candidates and passes on requests to step down."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakValueDictionary

import anyio

from aioelect._claim.keeping import Keeper
from aioelect._claim.term import Term
from aioelect._claim.timing import Timing
from aioelect._errors import AioelectError, ConfigurationError
from aioelect._stores.registry import Registry, Stand, StepDown
from aioelect.facts import StepDownAsked, StepDownHookFailed
from aioelect.facts._observers import Observers
from aioelect.store import Claim, Contended, Granted, NoticeKind, Orderly, Refused, Renewed, Store

StepDownHook = Callable[[Term], Awaitable[object]]
"""The user's `before_step_down`: awaited before a leader obeys a request to step down."""

_MAX_INFO = 1024
_MAX_WEIGHT = 1000


def stand_of(weight: object, info: object, timing: Timing) -> Stand:
    """Check an elector's `weight` and `info`, and return what it sends with every try."""
    if isinstance(weight, bool) or not isinstance(weight, int):
        raise ConfigurationError(f"weight={weight!r} is a {type(weight).__name__}; expected an int", reason="weight")
    if not 0 <= weight <= _MAX_WEIGHT:
        raise ConfigurationError(f"weight={weight!r} is out of range: 0 to {_MAX_WEIGHT}", reason="weight")
    return Stand(
        weight,
        "" if info is None else _pack_info(info),
        candidate_ttl=2 * timing.poll_limit(notices=True),  # twice its longest sleep, so only dead ones drop out
        weight_head_start=1.25 * timing.poll_limit(notices=False),  # long enough even if the other one polls
    )


def _pack_info(value: object) -> str:
    if not isinstance(value, Mapping) or not all(isinstance(text, str) for pair in value.items() for text in pair):
        raise ConfigurationError(f"info={value!r}; expected a mapping of str to str", reason="info")
    packed = json.dumps(dict(value), separators=(",", ":"))
    if len(packed) > _MAX_INFO:
        raise ConfigurationError(f"info takes {len(packed)} bytes; at most {_MAX_INFO}", reason="info")
    return packed


@dataclass(eq=False, repr=False)
class RoleStore:
    """Wraps a store for an elector: a failed try lists the candidate, and a renewal reads requests to step down."""

    store: Store
    registry: Registry
    stand: Stand
    observers: Observers
    hook: StepDownHook | None
    _leaders: WeakValueDictionary[str, Keeper] = field(default_factory=WeakValueDictionary)  # by term id

    def __post_init__(self) -> None:
        store = self.store
        self.key, self.capabilities = store.key, store.capabilities  # so it contends with locks of the same name
        self.release, self.watch, self.aclose = store.release, store.watch, store.aclose

    def __repr__(self) -> str:
        return repr(self.store)

    @property
    def queue(self) -> Orderly | None:
        """The store's own queue, if it has one. Candidates wait there, too."""
        return getattr(self.store, "queue", None)

    async def acquire(self, claim: Claim, *, limit: float) -> Granted | Contended:
        """Claim the name as a candidate."""
        return await self.registry.stand(claim, self.stand, limit=limit)

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Renew the claim. If the reply has a request to step down, obey it in the background."""
        answer, asked = await self.registry.lead(claim, limit=limit)
        if asked is not None and (leader := self._leaders.pop(claim.id, None)) is not None:
            leader.start_soon(self._step_down, (leader, asked), watches=True)
        return answer

    def watch_for_requests(self, leader: Keeper) -> None:
        """Make a leader obey requests to step down. Renewals read them, and a notice triggers a renewal at once."""
        self._leaders[leader.info.id] = leader
        leader.start_soon(self._listen, (leader,), watches=True)

    async def _listen(self, leader: Keeper) -> None:
        with closing(self.store.watch(leader.info.name)) as watch:
            while (notice := await watch.next(None)) is not None:
                if notice.kind is NoticeKind.OTHER and notice.holder and notice.holder.id == leader.info.id:
                    with suppress(AioelectError):  # if this renewal fails, the next one reads the request
                        await leader.renew()

    async def _step_down(self, leader: Keeper, request: StepDown) -> None:
        self.observers(StepDownAsked(leader.info, request.to))
        if self.hook is not None:
            limit = leader.timing.drain
            try:
                with anyio.move_on_after(limit) as scope:  # the hook may raise a TimeoutError of its own
                    await self.hook(leader.term)
                if scope.cancelled_caught:
                    self.observers(StepDownHookFailed(leader.info, f"it was cancelled after {limit:g} s"))
            except Exception as exc:  # noqa: BLE001 - the leader steps down all the same
                self.observers(StepDownHookFailed(leader.info, repr(exc)))
        if request.to is None:
            leader.quit()
        else:
            leader.quit(partial(self.registry.hand_over, to=request.to, within=leader.timing.resign_pause()))
