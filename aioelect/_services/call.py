"""Calling the work of a leader or a partition, which is an async function or an async generator with one `yield`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TypeVar

from aioelect._core.lifecycle import Lifecycle
from aioelect._term import Term
from aioelect.errors import ConfigurationError

R = TypeVar("R")


async def call_work(work: Callable[[Term], Awaitable[R] | AsyncIterator[None]], lifecycle: Lifecycle) -> R | None:
    """Run the user's work. If it is an async generator, pause it at its `yield` until `term.stopping` is true."""
    started = work(lifecycle.public)
    if isinstance(started, AsyncIterator):
        manager = asynccontextmanager(lambda: started)()
        await manager.__aenter__()
        try:
            await lifecycle.wait_stopping()
        finally:  # As with a pytest fixture, no error is thrown into the generator, so it continues normally
            await manager.__aexit__(None, None, None)
        return None
    if not isinstance(started, Awaitable):
        raise ConfigurationError(f"the work returned {started!r}: define it with `async def`", reason="work")
    return await started
