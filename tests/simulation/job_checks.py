"""Checks the scheduler's guarantees for jobs that are paused, cancelled, removed or given a new schedule."""

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from aioelect import Run, instrumentation
from simulation.health import Health
from simulation.network import Process
from simulation.world import EPOCH, World

_MAX_CLOCK_ERROR = 0.1  # in seconds, for the wall clock of a healthy instance


@dataclass
class Cancellation:
    """One call of `cancel()`.

    Attributes:
        earlier_runs: the due times of the runs that had started before the call.
        confirmed: whether the call reported that the cancellation is recorded in the store.
        returned: the due times of the runs that the call returned (at most one), or None if the call raised.
    """

    name: str
    began: float
    earlier_runs: set[float]
    ended: float = math.inf
    confirmed: bool = False
    returned: list[float] | None = None


class Controls:
    """No attempt starts after `pause()`. `cancel()` ends only the current run, and that run is not retried.

    An attempt is recorded in the store before its function is called, and the call can be delayed. An attempt therefore
    counts as starting after an operation only if its lock was acquired after the operation was confirmed.

    Attributes:
        paused: the jobs that may be paused, each with the time at which the pause was confirmed.
    """

    def __init__(self, world: World, health: Health) -> None:
        self.paused: dict[str, float] = {}
        self._world = world
        self._health = health
        self._acquired_at: dict[tuple[str, int], float] = {}
        self._first_attempts: defaultdict[str, dict[float, float]] = defaultdict(dict)
        self._cancellations: list[Cancellation] = []
        self._cancelled_runs: list[tuple[str, float, float]] = []

    @contextmanager
    def cancelling(self, name: str) -> Iterator[Cancellation]:
        """Record a call of `cancel()` that is made in the `with` block."""
        call = Cancellation(name, self._world.now, set(self._first_attempts[name]))
        self._cancellations.append(call)
        try:
            yield call
        finally:
            call.ended = self._world.now

    def on_event(self, event: instrumentation.Event) -> None:
        if isinstance(event, instrumentation.Acquired) and event.kind == "job":
            self._acquired_at[event.name, event.term.token] = self._world.now
        elif isinstance(event, instrumentation.JobEnded) and event.outcome == "cancelled":
            self._cancelled_runs.append((event.name, event.due.timestamp(), self._world.now))

    def acquired_at(self, run: Run) -> float:
        return self._acquired_at[run.term.name, run.term.token]

    def note_start(self, run: Run) -> None:
        name, due = run.term.name, run.due.timestamp()
        acquired_at = self.acquired_at(run)
        self._first_attempts[name].setdefault(due, acquired_at)
        if self._health.data_lost:
            return
        if acquired_at > self.paused.get(name, math.inf):
            self._world.fail(f"an attempt of {name} started while the job was paused", name)
        for call in self._cancellations:
            if call.name == name and call.confirmed and acquired_at > call.ended and due in call.earlier_runs:
                self._world.fail(f"the cancelled run of {name} that was due at {due - EPOCH:.1f} was retried", name)

    def check_cancelled_runs(self) -> None:
        """Check that each cancelled run was returned by `cancel()`, or was in progress during a call that raised."""
        for name, due, ended in self._cancelled_runs:
            began = self._first_attempts[name].get(due, 0.0)
            intended = any(
                call.began < ended and began < call.ended if call.returned is None else due in call.returned
                for call in self._cancellations
                if call.name == name
            )
            if not (intended or self._health.data_lost):
                self._world.fail(f"cancel() hit the wrong run of {name}, which was due at {due - EPOCH:.1f}", name)


class Definition(NamedTuple):
    """A job as one instance has defined it: its interval in seconds, and the time at which it was added."""

    process: Process
    interval: float
    since: float


class Schedules:
    """One schedule per job is active at a time, and a schedule loses no catch-up run while it is active.

    Attributes:
        release: the number of the application release that instances should run. The operator changes it.
    """

    def __init__(self, world: World, health: Health) -> None:
        self.release = 0
        self._world = world
        self._health = health
        self._definitions: defaultdict[str, dict[Process, Definition]] = defaultdict(dict)
        self._last_used: dict[str, Definition] = {}
        self._active_since: dict[str, float] = {}  # when a run first showed that the current schedule is active

    def define(self, process: Process, name: str, interval: float) -> Definition:
        self._world.log(process.name, f"adds {name} with an interval of {interval:g} s", name)
        if name in self._last_used and self._last_used[name].interval != interval:
            self._active_since.pop(name, None)
        definition = self._definitions[name][process] = Definition(process, interval, self._world.now)
        return definition

    def undefine(self, process: Process, name: str) -> None:
        if self._definitions[name].pop(process, None):
            self._world.log(process.name, f"removes {name}", name)

    def unavailable(self) -> list[str]:
        """Return the jobs that no instance has, or whose active schedule may exist only on unhealthy instances."""
        names = []
        for name in self._definitions:
            live = self._live(name)
            healthy = {each.interval for each in live if self._health.is_healthy(each.process.host)}
            if not live or healthy != {each.interval for each in live}:
                names.append(name)
        return names

    def note_start(self, name: str, definition: Definition) -> None:
        previous, self._last_used[name] = self._last_used.get(name, definition), definition
        if {each.interval for each in self._live(name)} == {definition.interval}:
            self._active_since.setdefault(name, self._world.now)
        if previous.interval == definition.interval:
            return
        members = [each for each in self._live(name) if self._health.stays_a_member(each.process.host, each.since)]
        if previous in members and definition in members and not self._health.data_lost:
            both = f"{previous.process.name} and {definition.process.name}"
            self._world.fail(f"{both} run {name} on different schedules", name)

    def required_runs(self, name: str, until: float) -> list[float]:
        """Return the due times of the surviving schedule, from its first run after the other schedule has gone."""
        (interval,) = {each.interval for each in self._live(name)}
        first = math.ceil((EPOCH + self._active_since.get(name, until) + _MAX_CLOCK_ERROR) / interval)
        return [number * interval for number in range(first, math.floor((EPOCH + until) / interval) + 1)]

    def _live(self, name: str) -> list[Definition]:
        return [each for each in self._definitions[name].values() if each.process.alive]
