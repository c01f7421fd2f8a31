"""`Renewals`: renews locks in the background, together with others of the same store and timing.

Locks that are due at about the same time share a round trip. If a renewal is not confirmed, the term's `Keeper` takes
over (see `keeping.py`). Electors and locks that were taken with `acquire()` have one from the start. It decides when
to renew, and sends the request through `Renewals.send`, too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING

from aioelect._claim import clock, process
from aioelect._claim.loop import spawn, ticker
from aioelect._claim.queue import gate, names
from aioelect._claim.timing import Timing
from aioelect.facts import LoopLag, RenewalConfirmed
from aioelect.store import Claim, Renewed, Store

if TYPE_CHECKING:
    from aioelect._claim.term import Term
    from aioelect._stores.redis.fast_path import FastPath

_NEVER = float("inf")


class Renewals:
    """The terms of one event loop that have the same store, timing and identity."""

    def __init__(self, store: Store, timing: Timing, *, auto_renew: bool) -> None:
        self.auto_renew = auto_renew  # False: the caller renews each term by hand
        self.store = store
        fast_path: Callable[[], FastPath] | None = getattr(store, "fast_path", None)
        requests = store if fast_path is None else fast_path()
        self.acquire, self.release = requests.acquire, requests.release
        self._renew_all: Callable[..., Awaitable[Sequence[object]]] | None = getattr(store, "renew_all", None)
        self.timing = timing
        # A set of terms, in the order in which they are due. Remove a term to stop renewing it.
        self.held: dict[Term, None] = {}
        self.names = names()
        self.gate = gate()
        self._ticker = ticker()
        self.loop = self._ticker.loop
        self.pid = process.pid
        self._wakes_at = _NEVER

    def begin(self, term: Term) -> None:
        """Start renewing a term."""
        self.held[term] = None
        if term._renew_at < self._wakes_at:
            self._wake_at(term._renew_at)

    def on_tick(self, now: float) -> None:
        """Renew the terms that are due. Called by the ticker."""
        due: list[Term] = []
        try:
            soon = now + self.timing.batch_window  # terms that are due in a moment join this write, and the next ones
            next_at = self.timing.renewal_due(now)
            for term in list(takewhile(lambda term: term._renew_at <= soon, self.held)):
                if now >= term._leads_until:  # too late: the process was suspended or blocked
                    term._ensure_keeper().on_tick(now)
                elif term._renewal is not None and not term._renewal.done():
                    # The last renewal has no answer yet. A keeper sends the next one as soon as it has.
                    term._renew_at = _NEVER
                    term._renewal.add_done_callback(term._ensure_keeper().repeat_if_cancelled)
                else:
                    due.append(term)
                    term._renew_at = next_at
                    self.held[term] = self.held.pop(term)  # to the end, behind the terms that are due earlier
            batches = [due] if due and self._renew_all is not None else [[term] for term in due]
            for terms in batches:
                renewal = spawn(self._renew(terms), f"renewal of {len(terms)} claims")
                for term in terms:
                    term._renewal = renewal
        finally:  # also after Ctrl-C, since the loop may run again
            self._wake_at(next((term._renew_at for term in self.held), _NEVER))

    def on_late(self, late: float) -> None:
        """Report how late the event loop served the timer. Called by the ticker."""
        if self.held:
            next(iter(self.held))._session.observers(LoopLag(late))

    def _wake_at(self, instant: float) -> None:
        self._wakes_at = instant
        self._ticker.schedule(self, instant, self.timing.tick)

    async def _renew(self, due: list[Term]) -> None:
        terms: list[Term] = []
        for term in due:
            if term.leads_for():
                terms.append(term)
            elif term._released_at is None and term._end_reason is None:  # else it was released just now
                term._ensure_keeper().on_tick(clock.now())  # too late: the loop was blocked once more
        if not terms:
            return
        limit = min(self.timing.response_limit, *(term.leads_for() for term in terms))
        sent_at, answers = await self.send([term._claim for term in terms], limit)
        for term, answer in zip(terms, answers, strict=True):
            left = term.leads_for()
            if term in self.held and type(answer) is Renewed and left:
                term._prolong(sent_at)
                round_trip = clock.now() - sent_at
                if term._reports_facts:
                    term._session.observers(RenewalConfirmed(term.info, round_trip, left))
                elif (series := term._session.series) is not None:
                    series.renewed(round_trip, left / self.timing.ttl)
            elif term._released_at is None and term._end_reason is None:
                term._ensure_keeper().apply_renewal(answer, sent_at)

    async def send(self, claims: list[Claim], limit: float) -> tuple[float, Sequence[object]]:
        """Renew claims. Return the time from which their new deadlines count, and an answer or an error for each."""
        sent_at = clock.now()
        try:
            if self._renew_all is not None and len(claims) > 1:
                return sent_at, await self._renew_all(claims, limit=limit)
            return sent_at, [await self.store.renew(claims[0], limit=limit)]
        except Exception as exc:  # noqa: BLE001 - any error counts as no answer: the renew deadline decides
            return sent_at, [exc] * len(claims)
