"""The checks for forced releases, and for readers that wait behind writers."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from aioelect import Term
from simulation.health import Health
from simulation.network import Process
from simulation.world import World

_REQUEST_TIME = 1.0  # in seconds; enough for a request on the slowest link, even if it has to connect first


class ForcedReleases:
    """The terms that an operator has ended. Each may overlap with its successors until its next renewal.

    They are identified by their token, because readers share one, and because a grant may still be on its way.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._confirmed_at: dict[tuple[str, int], float] = {}
        self._renewed: set[Term] = set()

    def note_request(self, name: str, token: int) -> None:
        """Call this before sending. If no reply arrives, the release may take effect at any later time."""
        self._confirmed_at[name, token] = math.inf

    def note_reply(self, name: str, token: int, *, released: bool) -> None:
        if released:
            self._confirmed_at[name, token] = self._world.now
        else:
            del self._confirmed_at[name, token]

    def has_tried(self, name: str, token: int) -> bool:
        return (name, token) in self._confirmed_at

    def note_renewal(self, term: Term, sent_at: float) -> None:
        if sent_at > self._confirmed_at.get((term.resource, term.token), math.inf):
            self._renewed.add(term)

    def excuses(self, term: Term) -> bool:
        return self.has_tried(term.resource, term.token) and term not in self._renewed


@dataclass(eq=False)
class _Call:
    """A task that wants the lock. `held_up_at` is the latest time at which a writer was ahead of it."""

    process: Process
    began: float
    held_up_at: float = 0.0


class Turns:
    """A reader is served once the writers ahead of it have gone, however many writers have come since.

    A later writer may still get the lock first, if its process passes the lock on. `Fairness` limits how often.
    """

    def __init__(self, world: World, health: Health, ttl: float) -> None:
        self._world = world
        self._health = health
        self._ttl = ttl
        self._readers: list[_Call] = []
        self._writers: list[_Call] = []
        self._disturbed_at = -math.inf

    @contextmanager
    def waiting(self, process: Process, *, reads: bool) -> Iterator[None]:
        with self._calling(self._readers if reads else self._writers, _Call(process, self._world.now)):
            yield

    @contextmanager
    def writing(self, process: Process) -> Iterator[None]:
        """Record a writer that holds the lock. It is ahead of all readers."""
        with self._calling(self._writers, _Call(process, began=-math.inf)):
            yield

    def sample(self) -> None:
        """Check that no reader is waiting without a reason. Call this several times per ttl."""
        now = self._world.now
        self._note_writers_ahead()
        if not self._health.is_calm():
            self._disturbed_at = now
        # A writer that has crashed keeps its place for two ttls, which is one more than `Health` allows for.
        recovered_at = self._disturbed_at + self._ttl
        for reader in self._readers:
            delay = now - max(reader.began, reader.held_up_at, recovered_at)
            if reader.process.alive and delay > 2 * _REQUEST_TIME:
                text = f"a reader of {reader.process.name} still waits {delay:.1f} s after the writers ahead have gone"
                self._world.fail(text)

    @contextmanager
    def _calling(self, calls: list[_Call], call: _Call) -> Iterator[None]:
        calls.append(call)
        try:
            yield
        finally:
            self._note_writers_ahead()
            calls.remove(call)

    def _note_writers_ahead(self) -> None:
        earliest = min((writer.began for writer in self._writers if writer.process.alive), default=math.inf)
        for reader in self._readers:
            if earliest < reader.began + _REQUEST_TIME:
                reader.held_up_at = self._world.now
