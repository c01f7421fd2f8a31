"""What belongs to one event loop: background tasks, and one timer for all claims.

Background work can't use an anyio scope of the caller's task, since pytest fixtures, aiohttp's AppRunner and arq leave
the `async with` block in another task. So it runs in separate tasks, which this module keeps alive until they finish.

Event-loop timers stand still while the machine is suspended. So due times are measured by `clock`, and the first tick
after a suspend finds everything that fell due meanwhile. Claims that are due at the same time are renewed in one turn
of the loop, so that their requests share a write. Those that are due a moment later may go along.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Coroutine
from typing import Any, Generic, Protocol, TypeVar
from weakref import WeakKeyDictionary

import anyio

from aioelect._claim import clock
from aioelect._claim.timing import BATCH_SHARE

T = TypeVar("T")

# If a loop is closed before its tasks are done, they stay here: asyncio logs an error for each that is collected.
_tasks: WeakKeyDictionary[asyncio.AbstractEventLoop, set[asyncio.Task[object]]] = WeakKeyDictionary()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop of this thread, if one is running."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def loop_blocked(seconds: float) -> str:
    """Return the end of an error message: how long the event loop was blocked, and what to do about it."""
    return (
        f"the event loop was blocked for about {seconds:.1f} s; run what blocks it in a thread (asyncio.to_thread), or "
        "find it by Elector(on_stall='report')"
    )


def is_cancelled() -> bool:
    """Return True if the current task was cancelled, even if it hasn't seen the CancelledError yet."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def spawn(
    work: Coroutine[object, object, T], name: str, kind: type[asyncio.Task[Any]] = asyncio.Task
) -> asyncio.Task[T]:
    """Start a background task, and keep it alive until it is done."""
    loop = asyncio.get_running_loop()
    alive = _tasks.setdefault(loop, set())
    # Not made by the loop's task factory: an eager one would begin the work before the caller has the task.
    task: asyncio.Task[T] = kind(work, loop=loop, name=f"aioelect {name}")
    alive.add(task)
    task.add_done_callback(alive.discard)
    return task


def spawn_silent(work: Coroutine[object, object, T], name: str) -> asyncio.Task[T]:
    """Start a background task that may fail silently, since the caller may have stopped waiting for it."""
    task = spawn(work, name)
    task.add_done_callback(lambda over: over.cancelled() or over.exception())
    return task


async def wait_shielded(task: asyncio.Future[T]) -> None:
    """Wait for `task`. If the caller is cancelled meanwhile, raise that only afterwards.

    The shield keeps out the cancellations of anyio, which come at every turn of the loop: catching each would burn CPU.
    A cancellation by asyncio comes once. It is caught, and raised at the end.
    """
    cancelled: asyncio.CancelledError | None = None
    with anyio.CancelScope(shield=True):
        while not task.done():
            try:
                await asyncio.wait({task})
            except asyncio.CancelledError as exc:
                cancelled = exc
    if cancelled is not None:
        raise cancelled


async def wait_for_releases(limit: float) -> None:
    """Wait for the releases that run in the background of this event loop, at most `limit` seconds."""
    alive = _tasks.get(asyncio.get_running_loop(), set())
    with anyio.move_on_after(limit):
        # Look again each time: a release that is cancelled goes on in a new task.
        while pending := {task for task in alive if task.get_name().startswith("aioelect release")}:
            await asyncio.wait(pending)


class LoopLocal(Generic[T]):
    """Holds one object per event loop, made on first use. For objects that need no closing."""

    def __init__(self, make: Callable[[asyncio.AbstractEventLoop], T]) -> None:
        self._make = make
        self._of: dict[asyncio.AbstractEventLoop, T] = {}

    def __call__(self) -> T:
        """Return the object of the running loop."""
        loop = asyncio.get_running_loop()
        found = self._of.get(loop)
        if found is None:
            for other in tuple(self._of):
                if other.is_closed():  # a weak key would never go away, since a timer refers to its loop
                    self._of.pop(other, None)
            found = self._of[loop] = self._make(loop)
        return found


class Due(Protocol):
    """An object that the `Ticker` calls at the times it asks for."""

    def on_tick(self, now: float) -> None:
        """Do what is due at `now`.

        The call may come a moment early, together with others. The object may ignore it then: unless it schedules
        another time, it is called again when it is due.
        """

    def on_late(self, late: float) -> None:
        """Learn that the event loop ran the timer `late` seconds late. Called at every tick, on the next object due."""


_FOREVER = float("inf")


class Ticker:
    """Calls many objects at the times they ask for, with one event-loop timer."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._due_at: dict[Due, float] = {}
        self._heap: list[tuple[float, int, Due]] = []  # may hold outdated times, which `_next` drops
        self._count = itertools.count()
        self._timer: asyncio.Handle | None = None
        self._fires_at = 0.0  # by the loop's clock; a timer handle of uvloop can't always tell
        self._armed_for = _FOREVER
        self._longest = 1.0  # seconds between two looks at the clock
        self._needed_until: dict[float, float] = {}  # for each such time that was asked for: when the last is due

    def schedule(self, due: Due, when: float, longest: float) -> None:
        """Call `due.on_tick` at `when`, instead of at the time it asked for before; `inf`: don't call it.

        The clock is read at least every `longest` seconds, to notice that the machine was suspended.
        """
        if when == _FOREVER:
            self._due_at.pop(due, None)
            return
        self._due_at[due] = when
        heapq.heappush(self._heap, (when, next(self._count), due))
        if len(self._heap) > 64 + 2 * len(self._due_at):
            self._heap = [(at, next(self._count), who) for who, at in self._due_at.items()]
            heapq.heapify(self._heap)
        self._longest = min(self._longest, longest)
        if when > self._needed_until.get(longest, 0.0):
            self._needed_until[longest] = when
        if when < self._armed_for:
            self.rearm()

    def _next(self) -> float:
        """Return the earliest time at which an object is due."""
        heap = self._heap
        while heap and self._due_at.get(heap[0][2]) != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else _FOREVER

    def rearm(self) -> None:
        """Read the clock, and set the timer for the object that is due next."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._armed_for = self._next()
        if self._armed_for == _FOREVER:
            self._longest = 1.0
            self._needed_until.clear()
            return
        now = clock.now()
        self._needed_until = {longest: until for longest, until in self._needed_until.items() if until > now}
        self._longest = min([1.0, *self._needed_until])
        delay = max(0.0, self._armed_for - now)
        if clock.runs_in_suspend:
            delay = min(delay, self._longest)
        self._fires_at = self.loop.time() + delay
        self._timer = self.loop.call_later(delay, self._fire)

    def _fire(self) -> None:
        now, first = clock.now(), self._next()
        if first < _FOREVER:
            self._heap[0][2].on_late(max(0.0, self.loop.time() - self._fires_at))
        self._timer = None
        called: set[Due] = set()
        asked: list[tuple[float, int, Due]] = []
        soon = now + self._longest * BATCH_SHARE if first <= now else now
        try:
            while (when := self._next()) <= soon:
                entry = _, _, due = heapq.heappop(self._heap)
                if when <= now:
                    del self._due_at[due]
                else:  # due in a moment: it may go now, to share the write, or stay due
                    asked.append(entry)
                    if due in called:
                        continue
                called.add(due)
                due.on_tick(now)
        finally:
            for entry in asked:
                heapq.heappush(self._heap, entry)
            self.rearm()


ticker = LoopLocal(Ticker)
"""The ticker of the running event loop."""
