"""`Session`: the settings of one lock or elector, and how it acquires its name.

The usual case is in `Session.take`: no other task of this process wants the name, and the store grants it in time. All
other cases are in `_claim/waiting.py`.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import os
import socket
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict
from weakref import WeakValueDictionary

from aioelect._claim import clock, process
from aioelect._claim.body import scope_class
from aioelect._claim.loop import LoopLocal
from aioelect._claim.loss import waits_for_itself
from aioelect._claim.names import check_identity, check_name
from aioelect._claim.queue import AT_ONCE
from aioelect._claim.renewing import Renewals
from aioelect._claim.term import Term, check_function
from aioelect._claim.timing import Duration, Timing
from aioelect._claim.tokens import TokenSource
from aioelect._errors import ConfigurationError
from aioelect.facts import Declared, Observer, TermBegan
from aioelect.facts._observers import Observers
from aioelect.store import Claim, Granted, Holder, Refused, Store

if TYPE_CHECKING:
    from aioelect._claim.keeping import Keeper
    from aioelect._claim.waiting import Waiter
    from aioelect._lock import BaseLock
    from aioelect._stores.registry import Registry

_SHORTEST_WAIT = 0.01  # seconds: a shorter wait may be over before a request is sent

_renewals: LoopLocal[WeakValueDictionary[tuple[Store, Timing, str, bool, int], Renewals]] = LoopLocal(
    lambda _: WeakValueDictionary()
)


class Options(TypedDict, total=False):
    """The options that all locks and electors share. `Lease` describes them."""

    renew_interval: Duration | None
    renew_deadline: Duration | None
    drain_limit: Duration | None
    fence_retention: Duration | None
    identity: str | None
    prefix: str
    observers: Iterable[Observer] | None
    tokens: TokenSource | None


class Session:
    """A name in a store, with all settings of one lock or elector. Acquires the name and starts terms."""

    check: Callable[[object], str] = staticmethod(check_name)
    permits = 1  # how many may hold the name at a time

    def __init__(
        self,
        store: Store,
        name: object,
        *,
        identity: str | None = None,
        observers: Iterable[Observer] | None = None,
        tokens: TokenSource | None = None,
        fenced: bool = True,
        role: bool = False,
        **durations: Any,
    ) -> None:
        process.watch()
        self.name = self.check(name)
        try:
            self.timing = _cached_timing(role=role, **durations)
        except TypeError:  # unhashable, so it is no duration: `Timing.of` says which argument it is
            self.timing = Timing.of(role=role, **durations)
        self._identity = None if identity is None else check_identity(identity)
        if tokens is not None:
            check_function("tokens", tokens)
        self.tokens = tokens
        self.store = store
        can, ttl, kind = store.capabilities, self.timing.ttl, type(store).__name__
        refusal = partial(ConfigurationError, name=self.name)
        if fenced and tokens is None and not can.mints:
            raise refusal(
                f"{store!r} makes no fencing tokens: pass it sequence=..., or pass tokens=... here, or use an "
                "AdvisoryLock, which needs none",
                reason="tokens",
            )
        if can.longest_ttl is not None and ttl > can.longest_ttl:
            raise refusal(
                f"ttl={ttl:g} s is above the store's longest_ttl={can.longest_ttl:g} s: shorten it, or raise "
                "longest_ttl in every process",
                reason="ttl",
            )
        if ttl < can.shortest_ttl:
            least = f"its claims last for {can.shortest_ttl:g} s at least"
            raise refusal(f"ttl={ttl:g} s is too short for {kind}: {least}", reason="ttl")
        if self.timing.min_hold and not can.keeps:
            raise refusal(f"min_hold doesn't work with {kind}: leave it out, or use another store", reason="min_hold")
        # Only some stores notice by themselves that a claim is gone: see `Watchful`.
        self._on_loss: Callable[[Claim, Callable[[], None]], None] | None = getattr(self.store, "on_loss", None)
        self._cached_renewals: Renewals | None = None  # for the event loop that used this session last
        # Locks with the default observers share one object, since a service may have a lock for each order.
        self.observers = Observers(observers) if role or observers is not None else _default_observers()
        self._role = role
        self._declare()

    def named(self, name: str) -> Session:
        """Return a session with the same settings for another name."""
        other = copy.copy(self)
        other.name = self.check(name)
        other._declare()
        return other

    def _declare(self) -> None:
        self.full_name = (self.store.key, self.name)
        self.series = None if self._role else self.observers.series(self.name)
        if self.series is None:  # else only the metrics listen, and they ignore this fact for a lock
            self.observers(Declared(self.name, self.timing.ttl, self._role))
            self.series = self.observers.series(self.name)

    @property
    def identity(self) -> str:
        """What this copy is called in logs: host name and process id, unless given."""
        return self._identity or _default_identity(process.pid)

    async def take(self, wait: float | None, *, auto_renew: bool = True, lock: BaseLock | None = None) -> Term:
        """Acquire the name, and return its term. Wait for at most `wait` seconds (None: no limit).

        If `lock` is given, the current task enters it. For `auto_renew`, see `renewals()`. If the call fails or is
        cancelled, its claim is undone.
        """
        task = asyncio.current_task()
        assert task is not None
        if lock is not None and task in lock._inside:
            raise waits_for_itself(self.name, released=lock._inside[task][0].end_reason is not None)
        renewals = self._cached_renewals
        if renewals is None or not auto_renew or renewals.loop is not task.get_loop() or renewals.pid != process.pid:
            renewals = self.renewals(auto_renew=auto_renew)
        gate = renewals.gate
        gate.begun += 1
        if gate.begun > AT_ONCE and (turn := gate.turn()) is not None:
            await turn
        names, full_name = renewals.names, self.full_name
        term: Term | None = None
        if full_name in names or self.tokens is not None or (wait and wait < _SHORTEST_WAIT):
            term = await self._waiter(renewals, wait).win()
        else:
            claim = names[full_name] = self.claim()
            asked_at, limit = clock.now(), renewals.timing.response_limit
            answer: object
            try:
                answer = await renewals.acquire(claim, limit=min(wait, limit) if wait else limit)
            except BaseException as exc:  # noqa: BLE001 - `Waiter.win` handles it
                answer = exc
            if type(answer) is Granted:
                term = self.begin(renewals, claim, asked_at, answer.token, asked_at)
            if term is None:
                term = await self._waiter(renewals, wait, claim, asked_at).win(answer)
            elif names.get(full_name) is not term:
                names.acquisition_over(full_name)
        if lock is not None:
            lock._enter(task, term)
        return term

    async def acquire(
        self,
        wait: float | None,
        *,
        candidate: bool = False,
        served: bool = False,
        on_holder: Callable[[Holder | None], None] | None = None,
    ) -> Keeper:
        """Acquire the name for an elector or a partition, and return the term's keeper. `Waiter` has the options."""
        renewals = self.renewals(auto_renew=True)
        waiter = self._waiter(renewals, wait, candidate=candidate, served=served, on_holder=on_holder)
        return (await waiter.win())._ensure_keeper()

    def _waiter(self, *args: Any, **options: Any) -> Waiter:
        from aioelect._claim.waiting import Waiter  # noqa: PLC0415 - see `renewals`

        return Waiter(self, *args, **options)

    def claim(self) -> Claim:
        """Return a new claim, with an owner value of its own."""
        return Claim(self.name, os.urandom(24).hex(), self.identity, self.timing.ttl, self.timing.retention)

    def begin(
        self,
        renewals: Renewals,
        claim: Claim,
        sent_at: float,
        token: int,
        waits_since: float,
        failover: float | None = None,
    ) -> Term | None:
        """Start the term of a claim that the store has granted. Its deadlines count from `sent_at`.

        Return None if the grant came too late. Then the caller has to undo the claim.
        """
        now = clock.now()
        if now >= sent_at + renewals.timing.renew_deadline:
            return None
        term = Term(self, renewals, claim, token, sent_at, now)
        if renewals.auto_renew:
            renewals.begin(term)
            if renewals.names.get(self.full_name) is claim and self.permits == 1:
                renewals.names[self.full_name] = term
            elif self.permits == 1:  # a semaphore has more permits, so the next task may ask at once
                renewals.names.hold(self.full_name, term)
        # Without background renewal, a term always reports facts: `series` would keep it alive when its owner drops it.
        if self.observers.wants_facts or not renewals.auto_renew:
            term._reports_facts = True
            self.observers(TermBegan(term.info, now - waits_since, failover, _leads_for(term)))
        elif (series := self.series) is not None:
            series.waited(now - waits_since, failover)
            series.leading.terms[term] = None
        if self._on_loss is not None:
            self._on_loss(claim, partial(_lost, weakref.ref(term)))
        if renewals.auto_renew and now - sent_at > renewals.timing.response_limit:
            # The source of tokens was slow, and `renewals` expects terms in the order of `sent_at`.
            term._ensure_keeper()
        return term

    def make_keeper(self, term: Term) -> Keeper:
        """Make the keeper of a term to which something unusual happens. Only `Term._ensure_keeper` calls this."""
        from aioelect._claim.keeping import Keeper  # noqa: PLC0415 - see `renewals`

        if not term._reports_facts:  # from here on, the term is reported as facts
            term._reports_facts = True
            if self.series is not None and self.series.leading.terms.pop(term, self) is None:
                self.series.leading.terms[term.id] = TermBegan(term.info, 0.0, None, _leads_for(term))
        keeper = term._keeper = Keeper(term)
        return keeper

    def registry(self, what: str) -> Registry:
        """Return the store's registry, which `what` needs. Raise ConfigurationError if it has none."""
        return registry_of(self.store, what)

    def renewals(self, *, auto_renew: bool) -> Renewals:
        """Return the object that renews this session's terms in the running event loop.

        Without `auto_renew`, terms are not renewed in the background, and other tasks of this process don't queue
        behind them.
        """
        timing = self.timing if auto_renew else self.timing.without_renewal()
        known, key = _renewals(), (self.store, timing, self.identity, auto_renew, process.pid)
        if (found := known.get(key)) is None:
            found = known[key] = Renewals(self.store, timing, auto_renew=auto_renew)
        if auto_renew:
            self._cached_renewals = found
        # Load these with the first lock that is used: not with `import aioelect`, and not during an outage.
        from aioelect._claim import keeping, waiting  # noqa: F401, PLC0415

        scope_class()  # loads anyio's backend, which takes 50 ms
        return found


class ByArguments(Session):
    """The session of a decorator that makes the lock's name from the arguments of each call."""

    def __init__(self, store: Store, name_of: Callable[..., str], **options: Any) -> None:
        super().__init__(store, "by arguments", **options)
        self._name_of = name_of

    def of(self, *args: object, **kwargs: object) -> Session:
        """Return the session for the name that these arguments give."""
        session = copy.copy(self)
        session.__class__ = Session  # type: ignore[assignment]
        return session.named(self._name_of(*args, **kwargs))

    async def take(self, *_: object, **__: object) -> Term:
        """Raise ConfigurationError: outside of a decorator there are no arguments."""
        raise ConfigurationError(
            "the name of this lock is made from the arguments of a function: use it as a decorator", reason="name"
        )


def _leads_for(term: Term) -> Callable[[], float]:
    """Return `term.leads_for` for observers, in a form that doesn't keep the term alive."""
    known = weakref.ref(term)
    return lambda: 0.0 if (there := known()) is None else there.leads_for()


def _lost(known: weakref.ref[Term]) -> None:
    """End a term after the store has noticed by itself that its claim is gone."""
    if (term := known()) is None:
        return
    if term._end_reason is None:
        term._ensure_keeper().apply_renewal(Refused(None), clock.now())
    term._leads_until = term._valid_until = float("-inf")  # also if it has expired, but was still valid


# Many names share a few sets of durations.
_cached_timing = functools.lru_cache(256, typed=True)(Timing.of)

_default_observers = functools.cache(partial(Observers, None))


@functools.cache
def _default_identity(pid: int) -> str:
    return f"{socket.gethostname()}:{pid}"


def registry_of(store: Store, what: str) -> Registry:
    """Return the store's registry, which `what` needs. Raise ConfigurationError if it has none."""
    registry: Registry | None = getattr(store, "registry", None)
    if registry is None:
        raise ConfigurationError(
            f"{what} doesn't work with {type(store).__name__}: use Redis or etcd for this name",
            reason="store",
        )
    return registry
