"""An event loop for processes that gevent has monkey-patched, in which the background thread is a greenlet.

All greenlets share one thread, so they would all see this event loop as running, and Django rejects synchronous queries
while a loop is running. This loop therefore stops after each iteration, and waits for I/O while it is stopped. It can't
run in a native thread instead, because gevent's locks can deadlock when two native threads share them.
"""

import asyncio
import os
import selectors
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import TypeVar, TypeVarTuple

import gevent
import gevent.event

from aioelect.errors import UsageError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

_OTHER_LOOP_TIMEOUT = 5.0


class GeventLoop(asyncio.SelectorEventLoop):
    """An event loop that lets other greenlets run only between its iterations."""

    def __init__(self) -> None:
        self._deferred = _DeferredSelector(self.stop)
        super().__init__(self._deferred)

    def run_in_executor(self, executor: Executor | None, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run a function in an executor, or in a new greenlet if `executor` is None.

        An executor's `submit()` may start a thread, which would switch greenlets in the middle of a loop iteration. It
        is therefore called from a separate greenlet too.
        """
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def run() -> None:
            try:
                future.set_result(executor.submit(func, *args).result() if executor else func(*args))
            except BaseException as error:  # noqa: BLE001 - raised by the future
                future.set_exception(error)

        gevent.spawn(run)
        return asyncio.wrap_future(future, loop=self)

    def run_forever(self) -> None:
        while True:
            try:
                self._run_iterations()
            except (SystemExit, KeyboardInterrupt) as error:
                # A signal handler runs in whichever greenlet is active, but only the main one can end the process.
                gevent.kill(gevent.get_hub().parent, error)

    def _run_iterations(self) -> None:
        pid = os.getpid()
        while os.getpid() == pid:  # unlike a thread, a greenlet survives a fork
            if _another_loop_runs():  # asyncio allows only one running loop per thread
                gevent.sleep(0.01)
            else:
                super().run_forever()
                self._deferred.wait()
        # In a forked child, block forever. `threading` no longer tracks this thread, and would raise when it exits.
        gevent.event.Event().wait()


class _DeferredSelector(selectors.PollSelector):
    """A selector that waits for I/O between the event loop's iterations, when other greenlets may run.

    `select()` never blocks. It stops the loop, and returns the events that the previous `wait()` collected.
    """

    def __init__(self, stop: Callable[[], None]) -> None:
        super().__init__()
        self._stop = stop
        self._timeout: float | None = 0
        self._events: list[tuple[selectors.SelectorKey, int]] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self._stop()
        self._timeout = 0 if self._events else timeout  # handling the events may schedule more work
        return self._events

    def wait(self) -> None:
        self._events = super().select(self._timeout)


def wait_for_other_loop() -> None:
    """Wait until no other event loop is running, so that the background loop can run.

    The wait has a timeout, because the other loop may itself be waiting for the caller.
    """
    give_up_at = time.monotonic() + _OTHER_LOOP_TIMEOUT
    while _another_loop_runs():
        if time.monotonic() > give_up_at:
            message = "under gevent, blocking locks can't run during asyncio.run(): use aioelect's async classes there"
            raise UsageError(message, reason="gevent")
        gevent.sleep(0.01)


def _another_loop_runs() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
