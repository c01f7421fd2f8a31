"""Prometheus metrics. By default they go to prometheus-client's default registry."""

import math
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path
from weakref import WeakKeyDictionary

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Gauge, Histogram, Metric, multiprocess
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from aioelect import events
from aioelect._protocols import Term
from aioelect._util import clock
from aioelect._util.log import logger
from aioelect.errors import ConfigurationError

__all__ = ["Metrics", "MultiProcessCollector", "disable_default_metrics"]

_IS_LEADER = "leader_election_is_leader"
_IS_LEADER_HELP = "1 while this instance leads, else 0."
_LEADS_UNTIL = "leader_election_leads_until_timestamp_seconds"
_BUCKETS = (0.001, 0.005, 0.025, 0.1, 0.5, 1, 2.5, 5, 10, 20, 30, 60, 300, 900, 3600)
_SHARED_LABELS = {"lock": "_locks", "semaphore": "_semaphores", "job": "_jobs"}
_MAX_LABELS = 500
_OTHER_JOBS = ("_other", "_other")
_END_REASONS = ("released", "expired", "taken", "overrun")
_RUN_OUTCOMES = ("succeeded", "failed", "timed out", "crashed", "cancelled", "missed")


class Metrics:
    """A listener that keeps Prometheus metrics. Several on one registry share them.

    You need it only to choose the registry or the labels. Among the `listeners`, it replaces the default metrics.

    Elections and partitions are labelled with their name. All locks share the label "_locks", since you may have one
    for each order; likewise "_semaphores" and "_jobs". Beyond 500 labels, new ones count as "_other". Jobs
    have a limit of 500 of their own, and those beyond it have no timestamps.

    Args:
        registry: where to register the metrics.
        label: returns the label for a name, instead of a shared one.

    Raises:
        ConfigurationError: the registry has a metric of the same name, or PROMETHEUS_MULTIPROC_DIR is not a directory.

    Examples:
        >>> from aioelect.metrics import Metrics
        >>> by_prefix = Metrics(label=lambda name: name.partition(":")[0])
        >>> lock = FencedLock(redis, "order:42", listeners=[by_prefix])
    """

    def __init__(self, registry: CollectorRegistry = REGISTRY, *, label: Callable[[str], str] | None = None) -> None:
        self._label = label
        with _mutex:
            if registry not in _registered:
                _registered[registry] = _Families(registry)
            self._families = _registered[registry]

    def __call__(self, event: events.Event, /) -> None:
        """Count an event."""
        if isinstance(event, (events.JobScheduled, events.JobUnscheduled, events.JobEnded)):
            self._families.count_job(event)
        elif shared := _SHARED_LABELS.get(event.kind):
            self._families.series(self._label(event.name) if self._label else shared).count(event)
        else:
            self._families.series(event.name, election=True).count(event)


class MultiProcessCollector(multiprocess.MultiProcessCollector):
    """Use this instead of prometheus-client's class, so that a killed or blocked worker stops counting as leader."""

    def collect(self) -> Iterable[Metric]:
        """Return the metrics of all workers."""
        metrics: list[Metric] = list(super().collect())  # type: ignore[no-untyped-call]
        now = clock.wall()
        for metric in metrics:
            if metric.name != _IS_LEADER:
                yield metric
            if metric.name == _LEADS_UNTIL:
                leaders: dict[str, int] = defaultdict(int)
                for sample in metric.samples:
                    leaders[sample.labels["name"]] += sample.value > now
                gauge = GaugeMetricFamily(_IS_LEADER, _IS_LEADER_HELP, labels=["name"])
                for name, count in leaders.items():
                    gauge.add_metric([name], count)
                yield gauge


def disable_default_metrics() -> None:
    """Turn off the default metrics for all locks, electors and schedulers that this process constructs from now on.

    Call it before you construct the first, and nothing is registered. A `Metrics` among the `listeners` still works.
    """
    _disabled.set()


def with_default_metrics(listeners: tuple[events.Listener, ...]) -> tuple[events.Listener, ...]:
    """Add the default metrics to the user's listeners, unless they are turned off or replaced."""
    if _disabled.is_set() or any(isinstance(listener, Metrics) for listener in listeners):
        return listeners
    return _default_metrics() + listeners


@cache
def _default_metrics() -> tuple[events.Listener, ...]:
    """A problem with metrics must not keep a lock from working."""
    try:
        return (Metrics(),)
    except ConfigurationError as error:
        logger.warning("aioelect's metrics are off: %s", error)
        return ()


class _Families(Collector):
    """All metrics, as one collector: a registry takes all of them, or none."""

    def __init__(self, registry: CollectorRegistry) -> None:
        directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
        if directory and not Path(directory).is_dir():
            message = f"PROMETHEUS_MULTIPROC_DIR={directory!r} is not a directory: create it before the workers start"
            raise ConfigurationError(message, reason="metrics")
        self._series: dict[tuple[str, bool], _Series] = {}
        self._jobs: set[tuple[str, str]] = set()
        self._own = own = CollectorRegistry()

        counter = partial(Counter, labelnames=["name"], registry=own)
        gauge = partial(Gauge, labelnames=["name"], registry=own, multiprocess_mode="livesum")
        histogram = partial(Histogram, labelnames=["name"], registry=own, buckets=_BUCKETS)
        self.is_leader = gauge(_IS_LEADER, _IS_LEADER_HELP)
        self.leads_until = gauge(_LEADS_UNTIL, "When the latest term ends, or ended.", multiprocess_mode="liveall")
        self.campaigns = gauge("leader_election_campaigns", "Electors that campaign or lead.")
        self.ttl = gauge("leader_election_ttl_seconds", "The ttl of the election.", multiprocess_mode="livemax")
        self.acquired = counter("leader_election_acquired", "Terms that began.")
        self.ended = counter("leader_election_terms_ended", "Terms that ended.", labelnames=["name", "reason"])
        self.already_lost = counter("leader_election_release_already_lost", "Releases that found the lock gone.")
        self.renewal_failures = counter("leader_election_renewal_failure", "Renewals that got an error or no answer.")
        self.work_failures = counter("leader_election_work_failed", "Errors raised by work.")
        self.overruns = counter("leader_election_work_overrun", "Work that outlived its cancellation by a ttl.")
        self.wait = histogram("leader_election_acquisition_wait_seconds", "Time spent waiting for a term.")
        self.hold = histogram("leader_election_hold_seconds", "Length of terms.")
        self.failover = histogram("leader_election_failover_seconds", "From a dead holder's last renewal to takeover.")

        job = ["scheduler", "name"]  # Prometheus has its own label "job"
        timestamp = partial(Gauge, labelnames=job, registry=own, multiprocess_mode="livemostrecent")
        self._runs = counter("aioelect_job_runs", "Finished runs.", labelnames=[*job, "outcome"])
        self._duration = histogram("aioelect_job_duration_seconds", "Length of attempts.", labelnames=job)
        # A series for each process, so that one that stops following a job doesn't hide the time that another reports.
        self._next_run = timestamp(
            "aioelect_job_next_run_timestamp_seconds", "When the next attempt is due.", multiprocess_mode="liveall"
        )
        self._last_success = timestamp("aioelect_job_last_success_timestamp_seconds", "When a run last succeeded.")
        try:
            registry.register(self)
        except ValueError as error:
            message = f"{error}: rename your metric, or pass listeners=[Metrics(another_registry)]"
            raise ConfigurationError(message, reason="metrics") from None

    def collect(self) -> Iterable[Metric]:
        return self._own.collect()

    describe = collect  # lets the registry find names that are taken

    def series(self, label: str, *, election: bool = False) -> "_Series":
        if series := self._series.get((label, election)):
            return series
        with _mutex:
            if len(self._series) >= _MAX_LABELS and label not in _SHARED_LABELS.values():
                label, election = "_other", False
            if (label, election) not in self._series:
                self._series[label, election] = (_ElectionSeries if election else _Series)(self, label)
            return self._series[label, election]

    def count_job(self, event: events.JobScheduled | events.JobUnscheduled | events.JobEnded) -> None:
        labels = self._job_labels(event.scheduler, event.job)
        if isinstance(event, events.JobEnded):
            if event.final:
                self._runs.labels(*labels, event.outcome).inc()
            if event.duration is not None:
                self._duration.labels(*labels).observe(event.duration)
        elif labels != _OTHER_JOBS:  # one timestamp can't stand for many jobs
            # NaN, since multi-process mode can't remove a series. PromQL's `max` ignores it, and it exceeds no limit.
            next_run = math.nan
            if isinstance(event, events.JobScheduled):
                if not event.paused:
                    next_run = event.next_run.timestamp()
                if event.last_success:
                    self._last_success.labels(*labels).set(event.last_success.timestamp())
            self._next_run.labels(*labels).set(next_run)

    def _job_labels(self, scheduler: str, job: str) -> tuple[str, str]:
        labels = scheduler, job
        with _mutex:
            if labels not in self._jobs and len(self._jobs) >= _MAX_LABELS:
                labels = _OTHER_JOBS
            if labels in self._jobs:
                return labels
            self._jobs.add(labels)
        if labels == _OTHER_JOBS:
            logger.warning('metrics count jobs beyond %d as "_other", and show no next run for them', _MAX_LABELS)
        for outcome in _RUN_OUTCOMES:
            self._runs.labels(*labels, outcome)  # starts at 0, or `increase()` would miss the first run
        self._duration.labels(*labels)
        return labels


class _Series:
    """The metrics of one label. Looking them up once saves time, and makes each start at 0."""

    def __init__(self, families: _Families, label: str) -> None:
        self._acquired = families.acquired.labels(label)
        self._ended = {reason: families.ended.labels(label, reason) for reason in _END_REASONS}
        self._already_lost = families.already_lost.labels(label)
        self._renewal_failures = families.renewal_failures.labels(label)
        self._work_failures = families.work_failures.labels(label)
        self._overruns = families.overruns.labels(label)
        self._wait = families.wait.labels(label)
        self._hold = families.hold.labels(label)
        self._failover = families.failover.labels(label)

    def count(self, event: events.Event) -> None:
        match event:
            case events.Acquired():
                self._acquired.inc()
                self._wait.observe(event.waited)
                if event.failover is not None:
                    self._failover.observe(event.failover)
            case events.Ended():
                self._ended[event.reason].inc()
                self._hold.observe(event.held)
                if event.already_lost:
                    self._already_lost.inc()
            case events.RequestFailed(request="renew"):
                self._renewal_failures.inc()
            case events.WorkFailed():
                self._work_failures.inc()
            case events.WorkOverran():
                self._overruns.inc()


class _ElectionSeries(_Series):
    """Adds who leads."""

    def __init__(self, families: _Families, label: str) -> None:
        super().__init__(families, label)
        self._terms: set[Term] = set()
        self._until = 0.0
        self._campaigns = families.campaigns.labels(label)
        self._ttl = families.ttl.labels(label)
        self._leads_until = families.leads_until.labels(label)
        self._is_leader = families.is_leader.labels(label)
        self._is_leader.set_function(self._leaders)  # read at each scrape, so it is right while the loop is blocked

    def count(self, event: events.Event) -> None:
        super().count(event)
        match event:
            case events.CampaignChanged():
                self._campaigns.inc(1 if event.active else -1)
                self._ttl.set(event.ttl)
            case events.Acquired() | events.Renewed():
                self._terms.add(event.term)
                self._update()
            case events.Lost() | events.Ended():
                self._terms.discard(event.term)
                self._update()

    def _leaders(self) -> int:
        return sum(term.is_valid for term in self._terms.copy())  # a scrape may come from another thread

    def _update(self) -> None:
        remaining = max((term.remaining() for term in self._terms.copy()), default=0.0)
        self._until = clock.wall() + remaining if remaining else min(self._until, clock.wall())
        self._leads_until.set(self._until)
        self._is_leader.set(self._leaders())  # other workers read this from a file, and can't call the function


_disabled = threading.Event()
_mutex = threading.Lock()
_registered: WeakKeyDictionary[CollectorRegistry, _Families] = WeakKeyDictionary()
