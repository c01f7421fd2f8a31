"""The event loop in the background.

It is never shut down, since that would release the locks of threads that are still working. They expire instead.
"""

import asyncio
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


class BackgroundLoop:
    """An event loop in a thread that starts at the first use."""

    def __init__(self) -> None:
        self._starting = threading.Lock()
        self._started = False
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self._thread_id: int | None = None

    def submit(self, coroutine: Coroutine[object, None, T]) -> Future[T]:
        """Run a coroutine in the loop."""
        with self._starting:
            if not self._started:
                _start_thread(self._run)
                self._started = True
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop.result())

    def can_wait(self) -> bool:
        """Return False where waiting for the loop would hang. The garbage collector may close a generator there."""
        return threading.get_native_id() != self._thread_id and not sys.is_finalizing()

    def _run(self) -> None:
        # Not epoll: a forked child shares it, and would unregister our sockets when it closes its copies.
        selector = selectors.SelectSelector() if sys.platform == "win32" else selectors.PollSelector()
        try:
            loop = asyncio.SelectorEventLoop(selector)
        except OSError as error:
            self._loop.set_exception(error)
            return
        self._loop.set_result(loop)
        self._thread_id = threading.get_native_id()
        loop.run_forever()


_loops: dict[int, BackgroundLoop] = {}


def background_loop() -> BackgroundLoop:
    """Return the loop of this process."""
    pid = os.getpid()
    return _loops.get(pid) or _loops.setdefault(pid, BackgroundLoop())


def _start_thread(function: Callable[[], None]) -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        # A patched thread is a greenlet: busy code would delay renewals, and Django would see a running event loop.
        monkey.get_original("_thread", "start_new_thread")(function, ())
    else:
        threading.Thread(target=function, name="aioelect", daemon=True).start()
