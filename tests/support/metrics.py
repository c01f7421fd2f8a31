"""Reading aioelect's metrics, in this process or from a service in a child process."""

import textwrap
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from prometheus_client import CollectorRegistry
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from aioelect._util import clock
from support.processes import Child

_BEFORE_SERVICE = """
import asyncio
from prometheus_client import REGISTRY, CollectorRegistry, generate_latest
from aioelect import Elector, FencedLock, Partitions, Scheduler, Semaphore
from aioelect.metrics import Metrics, MultiProcessCollector
from aioelect.testing import Faults, MemoryStore, virtual_time

async def forever(*_):
    await asyncio.Event().wait()

def scrape():
    registry = REGISTRY
    if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
        registry = CollectorRegistry()
        MultiProcessCollector(registry)
    emit(event="scrape", text=generate_latest(registry).decode())
"""

_AFTER_SERVICE = """
virtual_time(main)()
emit(event="done")
"""


class Registry(CollectorRegistry):
    """A registry with methods to look up its samples."""

    def samples(self) -> list[Sample]:
        return [sample for family in self.collect() for sample in family.samples]

    def get(self, metric: str, **labels: str) -> float:
        return value_of(self.samples(), metric, **labels)

    def names(self) -> set[str]:
        """Return the values of the label `name`."""
        return {sample.labels["name"] for sample in self.samples()}

    def next_runs(self) -> list[float]:
        """Return the jobs' next runs, without the values that the alert ignores."""
        return [sample.value for sample in self.samples() if "next_run" in sample.name and sample.value > 0]

    def held_for(self, metric: str) -> dict[str, int]:
        """Return the age of the oldest term by label, computed as the alerts do."""
        since = [sample for sample in self.samples() if f"{metric}_since" in sample.name]
        deadlines = [sample for sample in self.samples() if f"{metric}_deadline" in sample.name]
        valid = [sample.labels for sample in deadlines if sample.value > clock.wall()]
        return {each.labels["name"]: round(clock.wall() - each.value) for each in since if each.labels in valid}


@dataclass(frozen=True)
class Output:
    """The text of each scrape of a service, and its log."""

    scrapes: list[str]
    log: str

    def samples(self) -> list[Sample]:
        """Return the samples of the last scrape, without those of prometheus-client's own collectors."""
        families = text_string_to_metric_families(self.scrapes[-1])
        own = [family for family in families if not family.name.startswith(("python_", "process_"))]
        return [sample for family in own for sample in family.samples]


def run_service(script: str, env: Mapping[str, str]) -> Output:
    """Run a script's `async def main()` in virtual time. Each of its calls of `scrape()` records the default metrics.

    This takes a process, because prometheus-client chooses between its two modes when it is imported.
    """
    with Child(_BEFORE_SERVICE + textwrap.dedent(script) + _AFTER_SERVICE, env=env) as service:
        service.expect_sync(120, event="done")
    return Output([line["text"] for line in service.lines if line["event"] == "scrape"], service.stderr)


def value_of(samples: Iterable[Sample], metric: str, **labels: str) -> float:
    """Return the value of the only sample that has this name and includes these labels."""
    (value,) = [sample.value for sample in samples if sample.name == metric and labels.items() <= sample.labels.items()]
    return value
