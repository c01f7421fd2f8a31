"""`MultiProcessCollector`: the metrics of a server with several worker processes."""

from collections import defaultdict
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Metric, multiprocess
from prometheus_client.core import GaugeMetricFamily

from aioelect._util import clock
from aioelect.metrics._families import IS_LEADER, IS_LEADER_HELP, LEADS_UNTIL


class MultiProcessCollector(multiprocess.MultiProcessCollector):
    """A replacement for prometheus-client's `MultiProcessCollector`, for servers with several worker processes.

    With this collector, a worker that was killed or is blocked stops counting as the leader when its term expires.

    Args:
        registry: the registry to add this collector to, or None.
        path: the directory with the workers' metrics. Default: PROMETHEUS_MULTIPROC_DIR.
    """

    def __init__(self, registry: CollectorRegistry | None, path: str | None = None) -> None:
        # The inherited constructor has no annotations, so `mypy --strict` would reject the user's call.
        super().__init__(registry, path)  # type: ignore[no-untyped-call]

    def collect(self) -> Iterable[Metric]:
        """Return the metrics of all workers."""
        metrics: list[Metric] = list(super().collect())  # type: ignore[no-untyped-call]
        for metric in metrics:
            if metric.name != IS_LEADER:
                yield metric
            if metric.name == LEADS_UNTIL:
                yield _is_leader(metric)


def _is_leader(leads_until: Metric) -> Metric:
    """Count the workers whose terms haven't ended yet, for each election."""
    now = clock.wall()
    leaders: dict[str, int] = defaultdict(int)
    for sample in leads_until.samples:
        if sample.labels["kind"] == "election":
            leaders[sample.labels["name"]] += sample.value > now
    gauge = GaugeMetricFamily(IS_LEADER, IS_LEADER_HELP, labels=["name"])
    for name, count in leaders.items():
        gauge.add_metric([name], count)
    return gauge
