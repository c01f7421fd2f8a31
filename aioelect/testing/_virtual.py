"""An event loop whose time jumps to the next timer as soon as nothing is ready: an hour passes in a millisecond.

While the loop runs, the clocks in `_util/clock.py` follow its time. Each iteration of the loop takes `TURN`, so code
that spins makes time pass, as it does in reality, and a test can measure it. While a thread works for the loop, time
passes at its real speed.
"""

from __future__ import annotations

import asyncio
import functools
import selectors
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NoReturn, ParamSpec, TypeVar

from aioelect._util import clock
from aioelect._util.validation import Duration, seconds
from aioelect.errors import ConfigurationError

if TYPE_CHECKING:
    from _typeshed import FileDescriptorLike

P = ParamSpec("P")
R = TypeVar("R")

TURN = 10e-6
"""Seconds that one iteration of the loop takes."""


class Deadlock(BaseException):
    """A test in virtual time would wait forever: no task is ready, and no timer is set.

    Raised at once, out of the event loop. Not an Exception, so that nothing under test handles it.
    """


def _no_io() -> RuntimeError:
    return RuntimeError(
        "sockets, pipes and processes don't work in virtual time: use a fake, such as MemoryStore, or test in real time"
    )


class _JumpingSelector(selectors.DefaultSelector):
    """Looks for I/O without waiting, and advances the loop's time instead."""

    loop: VirtualLoop
    sealed = False  # True once the loop has registered its own sockets
    threads = 0  # how many work for the loop

    def register(self, fileobj: FileDescriptorLike, events: int, data: object = None) -> selectors.SelectorKey:
        """Refuse sockets: their data needs real time to arrive, and time in this loop is virtual."""
        if self.sealed:
            raise _no_io()
        return super().register(fileobj, events, data)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Return what is ready now (in practice, wake-ups by threads and signals), and advance the time."""
        if self.threads:
            with self.loop.real_time():
                return super().select(timeout)
        ready = super().select(0)
        if timeout is None and not ready:
            raise Deadlock("all tasks are waiting, and no timer is set")
        self.loop.pause(TURN if ready else max(timeout or 0.0, TURN))
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time, as a loop factory: for all tests of a folder, or for a program.

    Time jumps to the next timer as soon as no task can go on, for `asyncio`, `anyio` and aioelect alike. Threads
    (`asyncio.to_thread`) work and take the time that they really take; sockets, pipes and processes are refused.

    Examples:
        >>> async def sleep_for_a_day() -> None:
        ...     await asyncio.sleep(86400)
        >>> with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        ...     runner.run(sleep_for_a_day())
    """

    def __init__(self) -> None:
        # The loop's time at some instant. If time passes at its real speed since then, also that instant, by
        # `time.monotonic()`. Always replaced as a whole, since threads read it.
        self._anchor: tuple[float, float | None] = (1000.0, None)
        self._asleep = 0.0
        self.wall_began = clock.wall()  # what the wall clock says when the loop begins; set it to test a date
        self._began = self.now()
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)
        self._jumping.loop = self
        self._jumping.sealed = True

    def time(self) -> float:
        """Return the time that event-loop timers follow, in seconds."""
        then, since = self._anchor
        return then if since is None else then + time.monotonic() - since

    def now(self) -> float:
        """Return the time that deadlines and ttls follow: `time()`, and the seconds spent in `suspend`."""
        return self.time() + self._asleep

    def wall(self) -> float:
        """Return the time that schedules follow: the wall clock, in seconds since 1970."""
        return self.wall_began + self.now() - self._began

    def pause(self, duration: float) -> None:
        """See `aioelect.testing.pause`."""
        then, since = self._anchor
        self._anchor = (then + duration, since)

    def suspend(self, duration: float) -> None:
        """See `aioelect.testing.suspend`."""
        self._asleep += duration

    @contextmanager
    def real_time(self) -> Iterator[None]:
        """Let time pass at its real speed during the block, and by one `TURN` at least."""
        began = self.time()
        self._anchor = (began, time.monotonic())
        try:
            yield
        finally:
            self._anchor = (max(self.time(), began + TURN), None)

    def run_forever(self) -> None:
        """Run the loop. Meanwhile, the clocks of aioelect follow it."""
        with clock.replaced(self.now, self.wall):
            super().run_forever()

    def run_in_executor(self, executor, func, *args):  # type: ignore[no-untyped-def,override]
        """Run a function in a thread. Until it has returned, time passes at its real speed."""
        future = super().run_in_executor(executor, func, *args)
        self._jumping.threads += 1
        future.add_done_callback(self._thread_done)
        return future

    async def subprocess_exec(self, *_args: object, **_kwargs: object) -> NoReturn:
        """Refuse processes."""
        raise _no_io()

    subprocess_shell = subprocess_exec

    def _thread_done(self, _: object) -> None:
        self._jumping.threads -= 1

    async def shutdown_default_executor(self, *args: float | None, **options: float | None) -> None:
        """Wait for the threads, which takes real time."""
        self._jumping.threads += 1
        try:
            await super().shutdown_default_executor(*args, **options)
        finally:
            self._jumping.threads -= 1


def virtual_time(test: Callable[P, Coroutine[object, object, R]]) -> Callable[P, R]:
    """Run an async test (or any coroutine function) in virtual time, in an event loop of its own.

    The test becomes a plain function, so you need no plugin for async tests. Fixtures and parameters work as usual, but
    not async fixtures, which belong to another loop. For those, or for all tests of a folder at once, give
    `VirtualLoop` to your plugin as the loop factory.

    Examples:
        >>> @virtual_time
        ... async def test_a_day_passes_at_once():
        ...     await asyncio.sleep(86400)
        >>> test_a_day_passes_at_once()
    """

    @functools.wraps(test)
    def in_virtual_time(*args: P.args, **kwargs: P.kwargs) -> R:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(test(*args, **kwargs))

    return in_virtual_time


def pause(duration: Duration) -> None:
    """Freeze for `duration` (seconds or timedelta), as after SIGSTOP or in a call that blocks the event loop.

    No task runs meanwhile, and time passes for all clocks. In a real event loop it really blocks.

    Examples:
        >>> pause(0.001)
    """
    length = seconds("duration", duration)
    loop = _running_loop()
    if isinstance(loop, VirtualLoop):
        loop.pause(length)
    else:
        time.sleep(length)


def suspend(duration: Duration) -> None:
    """Suspend the machine for `duration` (seconds or timedelta): timers stand still, but deadlines and ttls don't.

    Raises:
        ConfigurationError: the running event loop is a real one.

    Examples:
        >>> @virtual_time
        ... async def a_night():
        ...     suspend(8 * 3600)
        >>> a_night()
    """
    _virtual_loop().suspend(seconds("duration", duration))


def _virtual_loop() -> VirtualLoop:
    """Return the running loop, or raise ConfigurationError if it is not a virtual one."""
    loop = _running_loop()
    if isinstance(loop, VirtualLoop):
        return loop
    raise ConfigurationError(
        "this needs virtual time: decorate the test with aioelect.testing.virtual_time, or give VirtualLoop to your "
        "test plugin as the loop factory"
    )


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
