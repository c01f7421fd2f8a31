"""Prometheus metrics. Only this module imports prometheus_client, and it is loaded with the first lock or elector.

`leader_election_is_leader` is computed at each scrape, from the same clock as `is_leader`. So it is 0 even right after
the event loop was blocked past the renew deadline. If several workers write to files (PROMETHEUS_MULTIPROC_DIR), a
scrape can't compute the values of other workers. Then each worker writes its value at every change, and
`leader_election_leads_until_timestamp_seconds` is right even for a worker that has died.
"""

from __future__ import annotations

import os
import re
import threading
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram, multiprocess
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from aioelect._errors import ConfigurationError
from aioelect.facts import EndReason, Fact, Observer
from aioelect.facts._measures import (
    FIRST_VALUES,
    INSTRUMENTS,
    LEADS,
    LOCKS,
    OTHER,
    Instrument,
    Labels,
    LeadingTerms,
    limited_label,
    measures,
)

__all__ = ["Metrics", "MultiProcessCollector", "default"]

IS_LEADER = "leader_election_is_leader"
LEADS_UNTIL = "leader_election_leads_until_timestamp_seconds"
_ERRORS = 40  # classes of errors at most, since a store written by the user may give any reason
_BUFFER_SIZE = 1000  # values in a buffer before they are counted


class Metrics:
    """Prometheus metrics, as an observer. Several of them on one registry share their metrics.

    Electors, semaphores and partitions have their name as a label. All locks share the label "_locks", since you may
    have one for each order. To change this, pass `label`.

    Args:
        registry: where the metrics are registered, with the first `Metrics` for it.
        label: a function that gets the name of a lock or role and returns its label; `str` keeps the name.
        limit: how many labels there may be. All further names share the label "_other", with one WARNING.

    Examples:
        >>> from prometheus_client import CollectorRegistry
        >>> by_kind = Metrics(CollectorRegistry(), label=lambda name: name.partition(":")[0])
        >>> lock = FencedLock(redis, "inventory:SKU-001", observers=[by_kind])  # doctest: +SKIP
    """

    def __init__(
        self, registry: CollectorRegistry = REGISTRY, label: Callable[[str], str] | None = None, *, limit: int = 100
    ) -> None:
        self._labels = Labels(label)
        self._limit = limit
        self._instruments = _instruments(registry)

    def __call__(self, fact: Fact, /) -> None:
        """Count one fact."""
        label = self._labels.of_fact(fact)
        if label is None:
            for key, value, _ in measures(fact):
                _adds(key, self._instruments.metrics[key])(value)
        else:
            self._series(label).count_fact(fact)

    def series(self, name: str) -> Series | None:
        """Return the series that a lock of this name can update directly, or None if it has to send facts.

        It has to if workers write to files, since each change of the leader must be written there.
        """
        return None if self._instruments.in_files else self._series(self._labels.of(name))

    def _series(self, label: str) -> Series:
        return self._instruments.series.get(label) or self._instruments.open(label, self._limit)


class MultiProcessCollector(multiprocess.MultiProcessCollector):
    """prometheus_client's collector for several workers, with the right `leader_election_is_leader` at each scrape.

    A worker that was killed, or is blocked, counts as a leader only until its renew deadline. A dead worker doesn't
    count as a candidate. Use this class wherever you would use the original.

    Examples:
        >>> registry = CollectorRegistry()  # doctest: +SKIP
        >>> MultiProcessCollector(registry)  # doctest: +SKIP
        >>> text = generate_latest(registry)  # doctest: +SKIP
    """

    def collect(self) -> Iterable[Metric]:
        """All metrics of all workers."""
        files = [str(file) for file in Path(self._path).glob("*_*.db")]
        if any(file.endswith(f"_{os.getpid()}.db") for file in files):  # else the ids may be another container's
            files = [file for file in files if not _is_dead(file)]
        metrics = self.merge(files, accumulate=True)  # type: ignore[no-untyped-call]
        now = time.time()  # after reading the files: a worker that stops leading writes the present time
        for metric in metrics:
            if metric.name != IS_LEADER:
                yield metric
            if metric.name == LEADS_UNTIL:
                leading: dict[str, float] = defaultdict(float)
                for sample in metric.samples:
                    leading[sample.labels["name"]] += sample.value > now
                gauge = GaugeMetricFamily(IS_LEADER, LEADS["is_leader"].text, labels=["name"])
                for label, count in leading.items():
                    gauge.add_metric([label], count)
                yield gauge


def _is_dead(file: str) -> bool:
    """Return True if a file has values that count only while their worker lives, and the worker has ended."""
    found = re.search(r"gauge_livesum_(\d+)\.db$", file)
    try:
        if found is not None:
            os.kill(int(found[1]), 0)
    except OSError as error:  # a PermissionError means that the process lives
        return isinstance(error, ProcessLookupError)
    return False


_Metric = Counter | Gauge | Histogram


def _metric(key: str, instrument: Instrument, registry: CollectorRegistry) -> _Metric:
    name = f"leader_election_{key}" + (f"_{instrument.unit}" if instrument.unit else "")
    labels = [label for label in ("name" if instrument.named else None, instrument.label) if label]
    match instrument.kind:
        case "counter":
            return Counter(name, instrument.text, labels, registry=registry)
        case "histogram":
            return Histogram(name, instrument.text, labels, registry=registry, buckets=instrument.buckets)
        case "sum":
            return Gauge(name, instrument.text, labels, registry=registry, multiprocess_mode="livesum")
        case "gauge":
            return Gauge(name, instrument.text, labels, registry=registry, multiprocess_mode="livemax")


def _adds(key: str, metric: _Metric) -> Callable[[float], None]:
    if isinstance(metric, Histogram):
        return metric.observe
    return metric.set if isinstance(metric, Gauge) and INSTRUMENTS[key].kind == "gauge" else metric.inc


_flushing = threading.Lock()


class _Buffer(list[float]):
    """A buffer of values for several metrics. A counter gets their number, and a histogram the values."""

    def __init__(self, *metrics: _Metric) -> None:
        super().__init__()
        self._metrics = metrics

    def flush(self) -> None:
        """Pass the values to the metrics, and empty the buffer."""
        with _flushing:  # another thread may do the same
            values = self[:]
            del self[: len(values)]
        values.sort()
        for metric in self._metrics if values else ():
            if not isinstance(metric, Histogram):
                metric.inc(len(values))
            elif not hasattr(metric, "_buckets"):  # private names of prometheus_client; without them it takes longer
                for value in values:
                    metric.observe(value)
            else:
                metric._sum.inc(sum(values))
                below = 0
                for bucket, bound in zip(metric._buckets, metric._upper_bounds, strict=True):
                    upto = bisect_right(values, bound)
                    bucket.inc(upto - below)
                    below = upto


class _Instruments(CollectorRegistry, Collector):
    """All metrics of aioelect, as one collector in the registry of the application."""

    describe = CollectorRegistry.collect  # the registry calls it to find names that are taken

    def __init__(self, registry: CollectorRegistry) -> None:
        folder = next((value for name, value in os.environ.items() if name.upper() == "PROMETHEUS_MULTIPROC_DIR"), None)
        if folder is not None and not Path(folder).is_dir():
            raise ConfigurationError(
                f"PROMETHEUS_MULTIPROC_DIR={folder!r} is not a folder: create it, empty, before the workers start",
                reason="metrics",
            )
        super().__init__()
        self.in_files = folder is not None
        self.series: dict[str, Series] = {}
        self.metrics = {key: _metric(key, instrument, self) for key, instrument in INSTRUMENTS.items()}
        is_leader, leads_until = (instrument.text for instrument in LEADS.values())
        self.leads = (
            Gauge(IS_LEADER, is_leader, ["name"], registry=self, multiprocess_mode="livesum"),
            Gauge(LEADS_UNTIL, leads_until, ["name"], registry=self, multiprocess_mode="liveall"),
        )
        self.errors = set(FIRST_VALUES)
        self._names: set[str] = set()
        self._opening = threading.Lock()
        try:
            registry.register(self)  # all metrics or, if a name is taken, none
        except ValueError as error:
            raise ConfigurationError(
                f"your application has a metric with the name of one of aioelect's ({error}): rename yours, or pass "
                "observers=[Metrics(another_registry)], or observers=[] for no metrics",
                reason="metrics",
            ) from None

    def collect(self) -> Iterable[Metric]:
        """Return all metrics, after counting the values in the buffers."""
        for series in tuple(self.series.values()):
            series.flush()
        return super().collect()

    def open(self, label: str, limit: int) -> Series:
        """Return the series of a label value. A new one begins at 0."""
        with self._opening:  # several threads may make locks at the same time
            if label not in (LOCKS, OTHER):
                label = limited_label(label, self._names, limit, "names")
            if label not in self.series:
                self.series[label] = Series(self, label)
            return self.series[label]


class Series:
    """The metrics of one label value, and the terms that lead under it.

    In the usual case a lock sends no facts. Instead it calls `waited`, `renewed`, `held` and `ended`, which only put a
    value into a buffer, since counting many values together takes a fraction of the time. While the lock is held,
    `leading.terms[term]` is None, and any thread may call `term.leads_for()`.
    """

    def __init__(self, of: _Instruments, label: str) -> None:
        self._of = of
        self._label = label
        for key, instrument in INSTRUMENTS.items():
            if instrument.named and instrument.kind in ("counter", "histogram"):  # the others come with a role
                for value in instrument.first or (None,):
                    self._metric(key, value)  # makes it appear with the value 0
        self.leading = leading = LeadingTerms()
        self._is_leader, self._leads_until = (gauge.labels(label) for gauge in of.leads)
        if not of.in_files:
            self._is_leader.set_function(lambda: leading.read()[0])
            self._leads_until.set_function(lambda: leading.read()[1])
        self._waits = _Buffer(self._metric("acquisition_wait"), self._metric("acquired"))
        self._failovers = _Buffer(self._metric("failover"))
        self._trips = _Buffer(self._metric("renewal_round_trip"))
        self._lives = _Buffer(self._metric("renewal_life_left"))
        holds, ends = _Buffer(self._metric("hold")), _Buffer(self._metric("terms_ended", EndReason.RELEASED.value))
        self._buffers = self._waits, self._failovers, self._trips, self._lives, holds, ends
        self.held, self.ended = holds.append, ends.append  # both take the seconds that a term was held

    def waited(self, seconds: float, failover: float | None) -> None:
        """Count a new term and its wait. `failover`: seconds since the last sign of life of another holder."""
        self._waits.append(seconds)
        if failover is not None:
            self._failovers.append(failover)
        if len(self._waits) >= _BUFFER_SIZE:
            self.flush()

    def renewed(self, round_trip: float, life_left: float) -> None:
        """Count a confirmed renewal. `round_trip` is in seconds, `life_left` a share of the ttl."""
        self._trips.append(round_trip)
        self._lives.append(life_left)
        if len(self._trips) >= _BUFFER_SIZE:
            self.flush()

    def flush(self) -> None:
        """Count the values in the buffers. Any thread may call it."""
        for buffer in self._buffers:
            buffer.flush()

    def count_fact(self, fact: Fact) -> None:
        """Count one fact."""
        for key, amount, value in measures(fact):
            if value is not None:
                value = limited_label(value, self._of.errors, _ERRORS, "classes of errors")  # noqa: PLW2901
            _adds(key, self._metric(key, value))(amount)
        if self.leading.update(fact) and self._of.in_files:
            is_leader, leads_until = self.leading.last()
            self._is_leader.set(is_leader)
            self._leads_until.set(leads_until)

    def _metric(self, key: str, value: str | None = None) -> _Metric:
        labels = (self._label,) if value is None else (self._label, value)
        return self._of.metrics[key].labels(*labels)


_making = threading.Lock()
_MADE = "_aioelect"


def _instruments(registry: CollectorRegistry) -> _Instruments:
    """Return the metrics of a registry, made once. The registry keeps them, so they survive a reload of this module."""
    with _making:
        made: _Instruments | None = getattr(registry, _MADE, None)
        if made is None:
            made = _Instruments(registry)
            setattr(registry, _MADE, made)
        return made


def default(registry: CollectorRegistry = REGISTRY) -> Observer:
    """The observer that you get by default: metrics on `registry`."""
    return Metrics(registry)
