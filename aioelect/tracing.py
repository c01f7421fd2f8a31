"""OpenTelemetry: a span for every term and every acquisition, and the same metrics as for Prometheus.

Needs the extra `otel`. Only this module imports OpenTelemetry.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from aioelect import facts
from aioelect._errors import ConfigurationError
from aioelect.facts._measures import (
    FIRST_VALUES,
    INSTRUMENTS,
    LEADS,
    LOCKS,
    Instrument,
    Labels,
    LeadingTerms,
    limited_label,
    measures,
)

try:
    from opentelemetry import metrics, trace
    from opentelemetry.trace import INVALID_SPAN, Span, Status, StatusCode
except ImportError as missing:
    raise ConfigurationError(
        "aioelect.tracing needs OpenTelemetry: pip install 'aioelect[otel]'", reason="missing extra"
    ) from missing

if TYPE_CHECKING:
    from aioelect._claim.term import Term

__all__ = ["Tracing"]

_UNITS = {"seconds": "s", "ratio": "1", "": "1"}
_BAD = {facts.EndReason.EXPIRED, facts.EndReason.TAKEN, facts.EndReason.OVERRUN}
_ERRORS = 40
_PRUNE_AT = 100  # spans
_LONGEST_END = 3600.0  # seconds that work may take to end; after `try_acquire()`, nobody may tell that a term is over
_PREFIX = "leader_election."


class Tracing:
    """OpenTelemetry spans and metrics, as an observer.

    The span `aioelect.acquire` begins with the first try to take a lock, and ends when that has worked or failed. The
    span `aioelect.term` then lasts until the release, with events for failed renewals. Both are children of the span in
    which you ask for the lock. The metrics are those of `aioelect.metrics`, with a dot for the first underscore
    (`leader_election.acquired`), so that one dashboard fits both.

    Args:
        tracer_provider: default: the global one of OpenTelemetry.
        meter_provider: the same.
        label: as for `aioelect.metrics.Metrics`.
        limit: as for `aioelect.metrics.Metrics`. Spans always have the full name.

    Examples:
        >>> from aioelect.metrics import Metrics
        >>> from aioelect.tracing import Tracing
        >>> elector = Elector(redis, "scheduler", observers=[Metrics(), Tracing()])  # doctest: +SKIP
    """

    def __init__(
        self,
        tracer_provider: trace.TracerProvider | None = None,
        meter_provider: metrics.MeterProvider | None = None,
        label: Callable[[str], str] | None = None,
        *,
        limit: int = 100,
    ) -> None:
        self._tracer = trace.get_tracer("aioelect", tracer_provider=tracer_provider)
        self._meter = metrics.get_meter("aioelect", meter_provider=meter_provider)
        self._spans: dict[str, tuple[Span, Callable[[], float]]] = {}  # by term id, with the seconds to keep it
        self._prune_at = _PRUNE_AT
        self._leading: dict[str, LeadingTerms] = {}
        self._labels = Labels(label)
        self._limit = limit
        self._names: set[str] = set()
        self._errors = set(FIRST_VALUES)
        self._adds = {key: self._instrument(key, instrument) for key, instrument in INSTRUMENTS.items()}
        for number, (key, instrument) in enumerate(LEADS.items()):
            read = [partial(self._read, number)]
            self._meter.create_observable_gauge(_PREFIX + key, read, _UNITS[instrument.unit], instrument.text)

    def span_of(self, term: Term) -> Span:
        """The span of a term that has not ended, to work under: `with trace.use_span(tracing.span_of(term)): ...`."""
        found = self._spans.get(term.id)
        return INVALID_SPAN if found is None else found[0]

    def __call__(self, fact: facts.Fact, /) -> None:
        """Trace and count one fact."""
        self._count(fact)
        match fact:
            case facts.TermBegan():
                self._began(fact)
            case facts.AcquisitionFailed():
                span = self._acquisition(fact.waited, _who(fact))
                span.set_status(Status(StatusCode.ERROR, fact.reason))
                span.end()
            case facts.RenewalFailed(term=term, failures=failures, life_left=left):
                self._event(term, "renewal failed", failures=failures, life_left=left, reason=fact.reason)
            case facts.RenewalRecovered(term=term):
                self._event(term, "renewed again", failures=fact.failures, lasted=fact.lasted)
            case facts.StepDownAsked(term=term):
                self._event(term, "asked to step down", to=fact.to or "")
            case facts.TermStopped(term=term):
                self._event(term, "stopped", reason=fact.reason.value, cause=fact.cause or "")
                self._await_end(term)
            case facts.DrainOverrun(term=term):
                self._event(term, "drain overrun", limit=fact.limit)
            case facts.TermOver(term=term):
                self._over(fact)

    # -- spans

    def _began(self, fact: facts.TermBegan) -> None:
        term = fact.term
        known = {**_who(term), "aioelect.token": term.token, "aioelect.term_id": term.id}
        after = {} if fact.failover is None else {"aioelect.failover": fact.failover}
        self._acquisition(fact.waited, {**known, **after}).end()
        self._forget_lapsed()
        span = self._tracer.start_span("aioelect.term", attributes={**known, "aioelect.ttl": term.ttl})
        self._spans[term.id] = span, fact.leads_for

    def _acquisition(self, waited: float, attributes: Mapping[str, str | float]) -> Span:
        began = time.time_ns() - int(waited * 1e9)
        return self._tracer.start_span("aioelect.acquire", attributes=attributes, start_time=began)

    def _event(self, term: facts.TermInfo, what: str, **attributes: str | float) -> None:
        found = self._spans.get(term.id)
        if found is not None:
            found[0].add_event(what, {f"aioelect.{key}": value for key, value in attributes.items()})

    def _over(self, fact: facts.TermOver) -> None:
        found = self._spans.pop(fact.term.id, None)
        if found is None:
            return
        span, _ = found
        span.set_attribute("aioelect.reason", fact.reason.value)
        if fact.outcome is not None:
            span.set_attribute("aioelect.release", fact.outcome.value)
        if fact.reason in _BAD or fact.outcome is facts.ReleaseOutcome.ALREADY_LOST:
            span.set_status(Status(StatusCode.ERROR, fact.reason.value))
        span.end()

    def _forget_lapsed(self) -> None:
        # Terms of try_acquire() may never be released. So when there are many spans, end those of expired terms.
        if len(self._spans) >= self._prune_at:
            for id_, (span, left) in tuple(self._spans.items()):
                if left() <= 0.0:
                    span.end()
                    del self._spans[id_]
            self._prune_at = max(_PRUNE_AT, 2 * len(self._spans))

    def _await_end(self, term: facts.TermInfo) -> None:
        """Keep the span of a term that was told to stop: when its work has ended, `TermOver` tells how it went."""
        if (found := self._spans.get(term.id)) is not None:
            until = time.monotonic() + _LONGEST_END
            self._spans[term.id] = found[0], lambda: until - time.monotonic()

    # -- metrics

    def _count(self, fact: facts.Fact) -> None:
        label, attributes = self._labels.of_fact(fact), {}
        if label is not None:
            if label != LOCKS:
                label = limited_label(label, self._names, self._limit, "names")
            self._leading.setdefault(label, LeadingTerms()).update(fact)
            attributes = {"name": label}
        for key, amount, value in measures(fact):
            extra = {}
            if value is not None:
                known = limited_label(value, self._errors, _ERRORS, "classes of errors")
                extra = {str(INSTRUMENTS[key].label): known}
            self._adds[key](amount, attributes | extra)

    def _instrument(self, key: str, instrument: Instrument) -> Callable[[float, dict[str, str]], None]:
        name, unit, text, buckets = _PREFIX + key, _UNITS[instrument.unit], instrument.text, instrument.buckets
        match instrument.kind:
            case "counter":
                return self._meter.create_counter(name, unit, text).add
            case "sum":
                return self._meter.create_up_down_counter(name, unit, text).add
            case "gauge":
                return self._meter.create_gauge(name, unit, text).set
            case "histogram":
                return self._meter.create_histogram(
                    name, unit, text, explicit_bucket_boundaries_advisory=buckets
                ).record

    def _read(self, number: int, _: metrics.CallbackOptions) -> Iterable[metrics.Observation]:
        leading = tuple(self._leading.items())
        return [metrics.Observation(known.read()[number], {"name": label}) for label, known in leading]


def _who(of: facts.TermInfo | facts.AcquisitionFailed) -> dict[str, str | float]:
    return {"aioelect.name": of.name, "aioelect.identity": of.identity}
