"""Simulated time, and real asyncio event loops that take turns in it."""

import asyncio
import heapq
import itertools
import math
import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from aioelect._util import clock

EPOCH = 1_800_000_000.0  # the correct wall-clock time at the start of a simulation
TURN = 50e-6  # seconds that one iteration of an event loop takes


class Entry(NamedTuple):
    """A line of the timeline. `subject` is the name of the lock that it concerns, if any."""

    time: float
    actor: str
    text: str
    subject: str | None

    def __str__(self) -> str:
        return f"{self.time:10.4f}  {self.actor:8} {self.text}"


class Violation(NamedTuple):
    """A violated guarantee."""

    text: str
    subject: str | None


class World:
    """The global simulated time, in seconds since the start, and the queue of future events."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.random = random.Random(seed)
        self.timeline: list[Entry] = []
        self.violation: Violation | None = None
        self._queue: list[tuple[float, int, Callable[..., object], tuple[object, ...]]] = []
        self._order = itertools.count()

    def call_at(self, time: float, callback: Callable[..., object], *args: object) -> None:
        heapq.heappush(self._queue, (max(time, self.now), next(self._order), callback, args))

    def run_until(self, done: Callable[[], bool]) -> None:
        """Process events until the condition is true or a guarantee is violated."""
        while not (done() or self.violation):
            self.now, _, callback, args = heapq.heappop(self._queue)
            callback(*args)

    def log(self, actor: str, text: str, subject: str | None = None) -> None:
        self.timeline.append(Entry(self.now, actor, text, subject))

    def fail(self, text: str, subject: str | None = None) -> None:
        """End the simulation. This doesn't raise, because the code under test might handle the exception."""
        if self.violation is None:
            self.violation = Violation(text, subject)
            self.log("FAILURE", text, subject)


class Loop(asyncio.BaseEventLoop):
    """An event loop with its own clocks, which runs one iteration whenever the world gives it a turn.

    Attributes:
        wall_offset: how many seconds its wall clock is ahead.
        rate: how fast its monotonic clock runs.
    """

    def __init__(self, world: World, name: str, *, rate: float = 1.0) -> None:
        super().__init__()
        self.world = world
        self.name = name
        self.wall_offset = 0.0
        self.rate = rate
        self._origin = world.random.uniform(0, 10_000)
        self._suspended = 0.0
        self._frozen_until = 0.0
        self._has_turn = False
        self._steps = 0
        self._breakpoints: dict[int, Callable[[], object]] = {}
        self._selector = _NoSockets()

    @property
    def frozen(self) -> bool:
        return self.world.now < self._frozen_until

    def freeze(self, seconds: float = math.inf, *, suspend: bool = False) -> None:
        """Stop running callbacks for `seconds`. With `suspend`, timers stop too, as when a laptop sleeps."""
        self._frozen_until = self.world.now + seconds
        if suspend:
            self._suspended += seconds * self.rate

    def after_steps(self, steps: int, callback: Callable[[], object]) -> None:
        """Call a function after this loop has run `steps` more iterations."""
        self._breakpoints[self._steps + steps] = callback

    def clocks(self) -> AbstractContextManager[None]:
        """Make aioelect read the clocks of this loop during a `with` block."""
        return clock.replaced(self._boot_time, self._wall_time)

    def time(self) -> float:
        return self._boot_time() - self._suspended

    def call_soon(self, *args: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        self._request_turn()
        return super().call_soon(*args, **options)

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def call_at(self, *args: Any, **options: Any) -> asyncio.TimerHandle:  # type: ignore[override]
        timer = super().call_at(*args, **options)
        self._watch(timer)
        return timer

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.world.fail(f"an error reached the event loop of {self.name}: {context}")

    def _boot_time(self) -> float:
        return self._origin + self.rate * self.world.now

    def _wall_time(self) -> float:
        return EPOCH + self.world.now + self.wall_offset

    def _watch(self, timer: asyncio.TimerHandle) -> None:
        if timer.cancelled():
            return
        if (left := timer.when() - self.time()) > 0:
            self.world.call_at(self.world.now + left / self.rate + 1e-9, self._watch, timer)
        else:
            self._request_turn()

    def _request_turn(self) -> None:
        if not self._has_turn:
            self._has_turn = True
            self.world.call_at(self.world.now + TURN, self._take_turn)

    def _take_turn(self) -> None:
        if self.frozen:
            self.world.call_at(self._frozen_until, self._take_turn)
            return
        self._has_turn = False
        self.stop()  # asyncio then runs exactly one iteration
        with self.clocks():
            self.run_forever()
        self._steps += 1
        if callback := self._breakpoints.pop(self._steps, None):
            callback()

    def _process_events(self, events: object) -> None:
        """`BaseEventLoop` requires this method. Data arrives through `call_soon()` instead."""


class _NoSockets:
    def select(self, timeout: float | None) -> list[object]:
        return []
