"""What stores keep open in each event loop, and what becomes of it when the loop ends.

After a fork, the child uses none of its parent's resources. The two processes share the sockets and, on Linux, even the
registrations in the selector.
"""

import asyncio
import atexit
import contextlib
from collections.abc import Callable, Hashable
from typing import Generic, Protocol, TypeVar

from aioelect._claim import process

# If a loop is closed without `aclose`, its tasks never run again, and its sockets stay open. When these are collected,
# asyncio and the client libraries warn about each. But users need not call `aclose` (P15), so the next two functions
# discard them silently. They use private attributes of asyncio: if one is missing, only the warnings come back.


def discard_task(task: asyncio.Task[object]) -> None:
    """Discard a task whose loop will never run again, without a warning."""
    with contextlib.suppress(Exception):
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        coroutine = task.get_coro()
        if coroutine is not None:
            coroutine.close()


def close_dead_socket(transport: object) -> None:
    """Close the socket of a transport whose loop will never run again."""
    while transport is not None:
        with contextlib.suppress(Exception):
            sock = getattr(transport, "_sock", None)
            if sock is not None:
                sock.close()
                transport._sock = None  # type: ignore[attr-defined]
            transport._closed = transport._closing = True  # type: ignore[attr-defined]
        # A TLS transport wraps another transport.
        transport = getattr(getattr(transport, "_ssl_protocol", None), "_transport", None)


class Resource(Protocol):
    """Something to close while its event loop runs, or to abandon once the loop has ended."""

    async def aclose(self) -> None:
        """Close everything."""

    def abandon(self) -> None:
        """Discard everything without warnings: the loop will never run again."""


R = TypeVar("R", bound=Resource)


class LoopResources(Generic[R]):
    """Holds the open resources of each event loop, by key."""

    def __init__(self) -> None:
        self._pid = process.pid
        self._loops: dict[asyncio.AbstractEventLoop, dict[Hashable, R]] = {}
        self._inherited: list[object] = []

    def get(self, key: Hashable, make: Callable[[], R]) -> R:
        """Return the resource for `key` in the running loop. Make it if there is none."""
        here = self._of(asyncio.get_running_loop())
        if key not in here:
            here[key] = make()
        return here[key]

    async def close(self, key: Hashable) -> None:
        """Close the resource for `key` in the running loop, if there is one."""
        resource = self._of(asyncio.get_running_loop()).pop(key, None)
        if resource is not None:
            await resource.aclose()

    def _of(self, loop: asyncio.AbstractEventLoop) -> dict[Hashable, R]:
        loops = self._own()
        if loop not in loops:
            self._forget(lambda other: other.is_closed())
            if not loops:
                atexit.unregister(self._at_exit)
                atexit.register(self._at_exit)
            loops[loop] = {}
        return loops[loop]

    def _forget(self, ended: Callable[[asyncio.AbstractEventLoop], bool]) -> None:
        loops = self._own()
        for loop in filter(ended, list(loops)):  # a copy, since other threads may add their loops
            for resource in loops.pop(loop, {}).values():
                resource.abandon()

    def _own(self) -> dict[asyncio.AbstractEventLoop, dict[Hashable, R]]:
        process.watch()
        if self._pid != process.pid:
            # Kept for ever: if the parent's connections were collected here, that would disturb the parent.
            self._inherited.append(self._loops)
            self._pid, self._loops = process.pid, {}
        return self._loops

    def _at_exit(self) -> None:
        self._forget(lambda loop: not loop.is_running())
