"""`Families`: the name, type, labels and description of every metric."""

import os
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Metric, Summary
from prometheus_client.registry import Collector

from aioelect.errors import ConfigurationError

IS_LEADER = "leader_election_is_leader"
IS_LEADER_HELP = "1 if this instance is the leader, otherwise 0."
LEADS_UNTIL = "aioelect_leads_until_timestamp_seconds"

_BUCKETS = (0.001, 0.005, 0.025, 0.1, 0.5, 1, 2.5, 5, 10, 20, 30, 60, 300, 900, 3600)
_LABELS = ("kind", "name")
_PARTITION_LABELS = (*_LABELS, "partition")
_JOB_LABELS = ("scheduler", "name")  # the label "job" is reserved by Prometheus


class Families(Collector):
    """All of aioelect's metrics for one registry.

    They are registered as a single collector, so if one name is already taken, none of them is registered.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        directory = os.environ.get("PROMETHEUS_MULTIPROC_DIR")
        if directory and not Path(directory).is_dir():
            message = f"PROMETHEUS_MULTIPROC_DIR={directory!r} is not a directory: create it before the workers start"
            raise ConfigurationError(message, reason="metrics")
        self._own = CollectorRegistry()
        self._counter = partial(Counter, registry=self._own)
        self._gauge = partial(Gauge, registry=self._own, multiprocess_mode="livesum")
        self._per_process = partial(self._gauge, multiprocess_mode="liveall")
        self._histogram = partial(Histogram, registry=self._own, buckets=_BUCKETS)
        self._define_for_all_kinds()
        self._define_for_locks()
        self._define_for_leaders()
        self._define_for_jobs()
        try:
            registry.register(self)
        except ValueError as error:
            message = f"{error}: rename your metric, or pass listeners=[Metrics(another_registry)]"
            raise ConfigurationError(message, reason="metrics") from None

    def collect(self) -> Iterable[Metric]:
        return self._own.collect()

    describe = collect  # lets the registry detect name conflicts

    def _define_for_all_kinds(self) -> None:
        self.acquisitions = self._counter(
            "aioelect_acquisitions", "Number of acquisitions that have ended, by outcome.", (*_LABELS, "outcome")
        )
        self.terms_ended = self._counter(
            "aioelect_terms_ended", "Number of terms that have ended.", (*_LABELS, "reason")
        )
        self.already_lost = self._counter(
            "aioelect_release_already_lost",
            "Number of releases that found that the lock had already been lost.",
            _LABELS,
        )
        self.renewal_failures = self._counter(
            "aioelect_renewal_failures", "Number of renewals that failed, timed out or found the lock gone.", _LABELS
        )
        self.request_failures = self._counter(
            "aioelect_request_failures", "Number of requests to the store that failed, apart from renewals.", _LABELS
        )
        self.work_failures = self._counter(
            "aioelect_work_failures", "Number of exceptions raised by a leader's work or a task.", _LABELS
        )
        self.work_overruns = self._counter(
            "aioelect_work_overruns",
            "Number of times that work was still running one ttl after it was cancelled.",
            _LABELS,
        )
        self.failover = Summary(
            "aioelect_failover_seconds",
            "Time from a failed holder's last renewal to the takeover.",
            _LABELS,
            registry=self._own,
        )

    def _define_for_locks(self) -> None:
        self.wait = self._histogram(
            "aioelect_acquisition_wait_seconds", "Time that successful acquisitions spent waiting.", _LABELS
        )
        self.hold = self._histogram("aioelect_hold_seconds", "Time for which locks were held.", _LABELS)
        self.held_since = self._per_process(
            "aioelect_held_since_timestamp_seconds",
            "When the oldest lock that this process holds was acquired, or 0 if it holds none.",
            _LABELS,
        )
        self.held_deadline = self._per_process(
            "aioelect_held_deadline_timestamp_seconds",
            "When the oldest lock that this process holds will be lost unless it is renewed, or 0 if it holds none.",
            _LABELS,
        )

    def _define_for_leaders(self) -> None:
        self.ttl = self._gauge(
            "aioelect_ttl_seconds", "The ttl of the election or the partitions.", _LABELS, multiprocess_mode="livemax"
        )
        self.campaigns = self._gauge(
            "aioelect_campaigns", "Number of candidates that are campaigning or leading.", _PARTITION_LABELS
        )
        self.leads_since = self._per_process(
            "aioelect_leads_since_timestamp_seconds", "When the latest term started.", _PARTITION_LABELS
        )
        self.leads_until = self._per_process(
            LEADS_UNTIL, "When the latest term ended, or will end unless it is renewed.", _PARTITION_LABELS
        )
        # Only elections have these three. Their prefix and their label follow Kubernetes's leader election.
        self.is_leader = self._gauge(IS_LEADER, IS_LEADER_HELP, ["name"])
        self.elected = self._counter(
            "leader_election_acquired", "Number of times that this instance was elected.", ["name"]
        )
        self.leader_renewal_failures = self._counter(
            "leader_election_renewal_failure",
            "Number of a leader's renewals that failed, timed out or found the lock gone.",
            ["name"],
        )

    def _define_for_jobs(self) -> None:
        self.job_runs = self._counter("aioelect_job_runs", "Number of finished runs.", (*_JOB_LABELS, "outcome"))
        self.job_duration = self._histogram("aioelect_job_duration_seconds", "Duration of attempts.", _JOB_LABELS)
        # Each process has its own series. Otherwise, a process that is no longer responsible for a job would overwrite
        # the value that the job's new process has set.
        self.job_next_run = self._per_process(
            "aioelect_job_next_run_timestamp_seconds", "When the next run or retry is due.", _JOB_LABELS
        )
        self.job_last_success = self._gauge(
            "aioelect_job_last_success_timestamp_seconds",
            "When a run last succeeded.",
            _JOB_LABELS,
            multiprocess_mode="livemostrecent",
        )
        self.job_paused = self._per_process("aioelect_job_paused", "1 if the job is paused, otherwise 0.", _JOB_LABELS)
        self.job_running_since = self._per_process(
            "aioelect_job_running_since_timestamp_seconds",
            "When the job's current attempt started in this process, or 0 if it is not running here.",
            _JOB_LABELS,
        )
        self.job_running_deadline = self._per_process(
            "aioelect_job_running_deadline_timestamp_seconds",
            "When the running job's lock will be lost unless it is renewed, or 0 if the job is not running here.",
            _JOB_LABELS,
        )
