"""`Term`: what your work can see and do while it holds a lock. `_core/term.py` implements it."""

from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from typing import Literal, Protocol, TypeVar, TypeVarTuple

R = TypeVar("R")
Ts = TypeVarTuple("Ts")


class Term(Protocol):
    """Your hold on a lock or on leadership, from its grant to its end.

    A term is valid until 0.8 ttl after its last confirmed request was sent. The properties, `remaining()` and `check()`
    read only a local clock. Any thread may use them, and they are right even just after the event loop was blocked or
    the machine was suspended. The other methods belong to the event loop that acquired the lock.

    Examples:
        >>> async with FencedLock(redis, "stock") as term:
        ...     term.check()
        ...     print(term.name, term.is_valid)
        stock True
    """

    @property
    def name(self) -> str:
        """The name of the lock or election."""

    @property
    def identity(self) -> str:
        """The name of this instance, as others see it."""

    @property
    def token(self) -> int:
        """The fencing token: higher than that of every earlier term of this name. Send it with each write.

        Raises:
            ConfigurationError: the store makes no tokens, and you passed no `tokens`.
        """

    @property
    def permit(self) -> int:
        """The number of a semaphore's permit, from 0. For anything else, 0."""

    @property
    def is_valid(self) -> bool:
        """True until the lock is released or lost, or its deadline passes. Once false, it stays false."""

    @property
    def stopping(self) -> bool:
        """True once you should start no new job: the term was asked to end, or is no longer valid.

        In a thread of `to_thread()`, it is also true once that call has been cancelled.
        """

    def remaining(self) -> float:
        """Return the seconds until the deadline, which each renewal moves. 0.0 if the term is not valid."""

    def check(self) -> None:
        """Raise unless the term is valid. Call this before a write that can't be fenced.

        Raises:
            LeaseLost: the lock is lost, or its deadline has passed.
            NotHeld: you have released the lock.
        """

    async def renew(self) -> None:
        """Renew now, and so learn from the store whether the lock is still yours. Cancelling this loses nothing.

        Raises:
            LeaseLost: the lock is lost. Your work is cancelled, too.
            NotHeld: you have released the lock.
            StoreError: this attempt failed. The term stays valid until its deadline.
        """

    async def release(self) -> bool:
        """Cancel and await the tasks of `start_soon()`, wait for `to_thread()`, then release. Safe to repeat.

        It waits up to 2 s for the store, and a slower release finishes in the background. If that fails, the lock is
        left to expire. A cancellation is raised only after the wait.

        Don't call this in a task that the work waits for, such as a `TaskGroup` child: each would wait for the other.

        Returns:
            False if the lock had been lost, or if this is a forked child, which holds none of its parent's locks.

        Raises:
            UsageError: called by an elector's work, by a task of `start_soon()`, or while another task is in
                the lock's block. Use `resign()` there.
            Exception: the first error of a task of `start_soon()`.
        """

    def resign(self) -> None:
        """Ask this term to end, without waiting for it.

        An elector's work may finish within `shutdown_timeout`, and the elector campaigns again after ttl/3, at most
        5 s. A lock's block is cancelled at once, and ends without an error.
        """

    def start_soon(self, function: Callable[[*Ts], Awaitable[object]], *args: *Ts) -> None:
        """Run `function(*args)` in a task that is cancelled and awaited before the lock is released.

        If the task raises, the term ends, and the error counts as one of your block or work. Nothing is started once
        the work has been cancelled.
        """

    async def to_thread(self, function: Callable[[*Ts], R], *args: *Ts) -> R:
        """Run `function(*args)` in a worker thread, and return its result. The lock is not released while it runs.

        A thread can't be cancelled, so a cancellation is raised only when the function has returned. A long function
        should look at `stopping`, and call `check()` before it writes.

        Raises:
            LeaseLost, NotHeld: the term is already over.
        """

    def every(
        self,
        interval: float | timedelta,
        *,
        jitter: float | timedelta = 0.0,
        immediately: bool = True,
        missed: Literal["skip", "catch_up"] = "skip",
    ) -> AsyncIterator[None]:
        """Loop at a fixed rate until the term is `stopping`. A late step doesn't shift the steps after it.

        Args:
            interval: seconds or timedelta, at least 1 ms.
            jitter: delays each step by a random time up to this; at most `interval`.
            immediately: whether the first step comes at once, or after one interval.
            missed: whether to skip the steps that fell due while your code ran, or to catch up on them.

        Raises:
            ConfigurationError: an argument is invalid.
        """
