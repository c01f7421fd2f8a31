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
    "If that cleanup always ends by itself, write the work as an async generator, and put @aioelect.shield_cleanup "
    "above any other decorator. See 'Start and stop a service with each term' in the guide to elections"
)
_FAILED_SETUP = (
    "%s: the work was cancelled while it was handling an exception before its `yield`. If it was stopping a service, "
    "that may still be running, so restart this process. To make this rare, start the service last in the setup"
)

# The generators are marked instead of their functions, so that the mark survives a `partial` or a lambda.
_shielded: WeakSet[AsyncIterator[None]] = WeakSet()


def shield_cleanup(work: Callable[P, AsyncIterator[None]]) -> Callable[P, AsyncIterator[None]]:
    """Decorate the generator of an `Elector` or of `Partitions`, so that its term never cancels its cleanup.

    The cleanup is the code after the `yield`. The term waits for it even if the lock is lost, so it must end by itself.
    The term's `start_soon()` tasks are cancelled as usual, and so is the block of another lock that is lost.

    Before the `yield`, the term cancels the work at most once, and the `finally` clause then runs to its end. If the
    setup has already raised an exception, that cancellation can interrupt the clause, and a warning is logged.

    Put this decorator above any other that wraps the generator. It is provisional.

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
        message = f"{name} needs `async def` and a `yield`: @shield_cleanup is for a generator of Elector or Partitions"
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
    """Run the user's work, and warn if its cleanup is interrupted. The warnings are throttled for each `service`."""
    started = work(lifecycle.public)
    if isinstance(started, AsyncIterator):
        await _run_generator(started, lifecycle, service)
        return None
    if not isinstance(started, Awaitable):
        raise ConfigurationError(
            f"the work returned {started!r}: define it with `async def`, without @asynccontextmanager", reason="work"
        )
    with _if_cancelled_again(partial(_warn_of_interruption, lifecycle, service)):
        return await started


async def _run_generator(generator: AsyncIterator[None], lifecycle: Lifecycle, service: object) -> None:
    """Run the generator, and pause it at its `yield` until `term.stopping` is true."""
    warn = partial(_warn_of_interruption, lifecycle, service)
    manager = asynccontextmanager(lambda: generator)()
    with _shielded_setup(lifecycle, service) if generator in _shielded else _if_cancelled_again(warn):
        await manager.__aenter__()
    try:
        await lifecycle.wait_stopping()
    finally:  # As with a pytest fixture, no error is thrown into the generator, so it continues normally
        with _if_cancelled(warn):
            await manager.__aexit__(None, None, None)


@contextmanager
def _shielded_setup(lifecycle: Lifecycle, service: object) -> Iterator[None]:
    """Let the term cancel the current task once during the block, and never after it."""
    lifecycle.replace_cancellation(current_task().cancel)  # repeating it would interrupt the `finally` clause
    try:
        yield
    except asyncio.CancelledError as cancelled:
        # Only now can we see that the setup had failed, and may have been in its `finally` clause already.
        if isinstance(error := cancelled.__context__, Exception):
            log_throttled(service, "failed setup", logging.WARNING, _FAILED_SETUP, lifecycle.name, traceback_of=error)
        raise
    lifecycle.replace_cancellation(lambda: None)


def _warn_of_interruption(lifecycle: Lifecycle, service: object) -> None:
    log_throttled(service, "interrupted cleanup", logging.WARNING, _INTERRUPTED, lifecycle.name)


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
