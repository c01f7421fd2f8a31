"""Calling the work of a leader or a partition, which is an async function or an async generator with one `yield`."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial, wraps
from typing import ParamSpec, TypeVar
from weakref import WeakSet

from aioelect._core.lifecycle import Lifecycle
from aioelect._term import Term
from aioelect._util.log import log_throttled
from aioelect._util.tasks import current_task
from aioelect.errors import ConfigurationError

P = ParamSpec("P")
R = TypeVar("R")

_INTERRUPTED = (
    "%s: the work was cancelled during its cleanup, so a service that it was stopping may still be running. "
    "If that cleanup always ends by itself, write the work as an async generator, with the cleanup after its `yield`, "
    "and put @aioelect.shield_cleanup above any other decorator"
)

# The generators are marked instead of their functions, so that the mark survives a `partial` or a lambda.
_shielded: WeakSet[AsyncIterator[None]] = WeakSet()


def shield_cleanup(work: Callable[P, AsyncIterator[None]]) -> Callable[P, AsyncIterator[None]]:
    """Decorate the generator of an `Elector` or of `Partitions`, so that its term never cancels its cleanup.

    The cleanup is the code after the `yield`. The term waits for it even if the lock is lost, so it must end by itself.
    Before the `yield`, the term cancels the work at most once, and the `finally` clause then runs to its end. The
    term's `start_soon()` tasks are cancelled as usual, and so is the block of another lock that is lost.

    Put this decorator above any other. It is provisional.

    Args:
        work: an async generator function with one `yield`.

    Raises:
        ConfigurationError: `work` is not an async generator function.

    Examples:
        >>> @shield_cleanup
        ... async def work(term: Term) -> AsyncIterator[None]:
        ...     try:
        ...         yield  # until the term ends
        ...     finally:
        ...         await asyncio.sleep(0.1)  # such as: await consumer.stop()
        >>> async with Elector(redis, "consumer").running(work) as elector:
        ...     term = await elector.wait_elected()
    """
    if not inspect.isasyncgenfunction(inspect.unwrap(work)):
        name = getattr(work, "__qualname__", "the work")  # the repr of a partial may contain a password
        message = f"{name} is not an async generator function: use `async def`, and put a `yield` before the cleanup"
        raise ConfigurationError(message, reason="work")

    @wraps(work)
    def start(*args: P.args, **kwargs: P.kwargs) -> AsyncIterator[None]:
        generator = work(*args, **kwargs)
        _shielded.add(generator)
        return generator

    return start


async def call_work(
    work: Callable[[Term], Awaitable[R] | AsyncIterator[None]], lifecycle: Lifecycle, service: object
) -> R | None:
    """Run the user's work, and warn if its cleanup is interrupted. That warning is throttled for each `service`."""
    warn = partial(log_throttled, service, "interrupted cleanup", logging.WARNING, _INTERRUPTED, lifecycle.name)
    started = work(lifecycle.public)
    if isinstance(started, AsyncIterator):
        await _run_generator(started, lifecycle, warn)
        return None
    if not isinstance(started, Awaitable):
        raise ConfigurationError(f"the work returned {started!r}: define it with `async def`", reason="work")
    with _if_cancelled_again(warn):
        return await started


async def _run_generator(generator: AsyncIterator[None], lifecycle: Lifecycle, warn: Callable[[], None]) -> None:
    """Run the generator, and pause it at its `yield` until `term.stopping` is true."""
    manager = asynccontextmanager(lambda: generator)()
    if generator in _shielded:  # a second cancellation would interrupt the `finally` clause that the first has reached
        lifecycle.replace_cancellation(current_task().cancel)
    with _if_cancelled_again(warn):
        await manager.__aenter__()
    if generator in _shielded:  # `wait_stopping()` returns without a cancellation
        lifecycle.replace_cancellation(lambda: None)
    try:
        await lifecycle.wait_stopping()
    finally:  # As with a pytest fixture, no error is thrown into the generator, so it continues normally
        with _if_cancelled(warn):
            await manager.__aexit__(None, None, None)


@contextmanager
def _if_cancelled(callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` if the current task is cancelled during the block, even if the block suppresses that.

    The task's count of cancellations is used, because awaiting another task that was cancelled raises the same error.
    """
    task = current_task()
    before = task.cancelling()
    try:
        yield
    finally:
        if task.cancelling() > before:
            callback()


@contextmanager
def _if_cancelled_again(callback: Callable[[], None]) -> Iterator[None]:
    """Call `callback` if a cancellation interrupts the block while it handles an earlier one, as in `finally`."""
    try:
        yield
    except asyncio.CancelledError as cancelled:
        if isinstance(cancelled.__context__, asyncio.CancelledError) and current_task().cancelling() > 1:
            callback()
        raise
