"""Locks for threads. For each `with` block, a task in the background stays in an `async with` block."""

import asyncio
import os
import threading
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from types import TracebackType

from aioelect import _lock
from aioelect._core.settings import TokenSource
from aioelect._protocols import Term
from aioelect._util.tasks import join
from aioelect._util.validation import Duration
from aioelect.blocking._clients import BlockingStoreLike, async_store
from aioelect.blocking._loop import background_loop
from aioelect.errors import ConfigurationError, LeaseLost
from aioelect.events import Listener


class _Hold:
    """One thread's stay in a lock. Holds with equal keys exclude each other."""

    def __init__(self, key: object) -> None:
        self.key = key
        self.thread = threading.current_thread()
        self._pid = os.getpid()
        self._entered: Future[Term] = Future()
        self._left: Future[None] = Future()
        self._task: Future[None] = Future()

    @property
    def is_open(self) -> bool:
        return self._pid == os.getpid() and not self._left.done()

    def enter(self, lock: AbstractAsyncContextManager[Term]) -> Term:
        try:
            background_loop().check_can_run()
            self._task = background_loop().submit(self._stay_in(lock))
            return self._entered.result()
        except BaseException:  # after Ctrl-C or a Celery time limit, the task may still win the lock
            self._left.set_result(None)
            self._task.cancel()
            raise

    def leave(self) -> None:
        if self.is_open:
            self._left.set_result(None)
            if background_loop().can_wait():
                self._task.result()

    async def _stay_in(self, lock: AbstractAsyncContextManager[Term]) -> None:
        try:
            async with lock as term:
                self._entered.set_result(term)
                await join(asyncio.wrap_future(self._left))  # a loss cancels this task, but can't stop the thread
        except Exception as error:
            if self._entered.done():
                raise
            self._entered.set_exception(error)


# Not thread-local: a thread of FastAPI's pool may be in the blocks of several requests, each with its own context.
_holds: ContextVar[tuple[_Hold, ...]] = ContextVar("aioelect_holds", default=())


def _own_holds() -> list[_Hold]:
    return [hold for hold in _holds.get() if hold.thread is threading.current_thread()]


class BaseLock:
    """The two ways to hold a lock: `with`, and `acquire()` with `release()`."""

    def __init__(self, lock: _lock.BaseLock, namespace: object, name: str, wait: Duration | None) -> None:
        self._lock = lock
        self._name = name
        self._key = type(lock), namespace, name
        self._wait = wait
        self._blocks: set[_Hold] = set()
        self._acquired: dict[threading.Thread, _Hold] = {}

    def acquire(self) -> Term:
        """Take the lock, and renew it until this thread calls `release()`. An interrupted call is undone.

        Raises:
            NotAcquired: others had the lock for the whole `wait`.
            StoreError: the store didn't answer, or refused.
            ConfigurationError: this thread already holds the lock.
        """
        hold = self._new_hold()
        term = hold.enter(self._lock)
        self._acquired[hold.thread] = hold
        return term

    def release(self) -> None:
        """Release what this thread has taken with `acquire()`. If the call is interrupted, the release goes on.

        Raises:
            LeaseLost: the lock was lost while you held it.
            ConfigurationError: this thread has not acquired the lock.
        """
        hold = self._acquired.pop(threading.current_thread(), None)
        if hold is None:
            raise ConfigurationError(f"this thread has not called acquire() for {self._name!r}", name=self._name)
        hold.leave()

    def __enter__(self) -> Term:
        """Take the lock as `acquire()` does."""
        hold = self._new_hold()
        term = hold.enter(self._lock)
        self._blocks.add(hold)
        return term

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lock. Raise `LeaseLost` if it was lost, unless the block has an error of its own."""
        # A generator may be resumed by another thread. That is fine as long as only one block can be meant.
        holds = [hold for hold in _own_holds() if hold in self._blocks][-1:] or list(self._blocks)
        if len(holds) != 1:
            message = f"this thread has not entered {self._name!r}, so nothing was released: make one object per block"
            raise ConfigurationError(message, name=self._name)
        self._blocks.remove(holds[0])
        try:
            holds[0].leave()
        except LeaseLost:
            if exc is None:
                raise

    def _new_hold(self) -> _Hold:
        held = [hold for hold in _own_holds() if hold.is_open]
        for hold in held:
            same_object = hold in self._blocks or hold is self._acquired.get(hold.thread)
            if same_object or (hold.key == self._key and self._wait is None):
                message = f"this thread already holds {self._name!r}, which is not reentrant"
                raise ConfigurationError(message, name=self._name)
        hold = _Hold(self._key)
        _holds.set((*held, hold))
        return hold


class FencedLock(BaseLock):
    """`aioelect.FencedLock` for threads. Many threads may share one object.

    Args:
        store: a Redis URL, a `redis.Redis` (one server or Sentinel), or anything that `aioelect.FencedLock` takes.
        name, ttl, wait, min_hold, identity, prefix, tokens, listeners: as for `aioelect.FencedLock`. `tokens` and
            `listeners` run in the background thread.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> from aioelect import blocking
        >>> def recount() -> None:
        ...     with blocking.FencedLock("redis://localhost", "stock", wait=5) as term:
        ...         term.check()
    """

    def __init__(
        self,
        store: BlockingStoreLike,
        name: str,
        *,
        ttl: Duration = 15.0,
        wait: Duration | None = None,
        min_hold: Duration = 0.0,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        store = async_store(store)
        lock = _lock.FencedLock(
            store,
            name,
            ttl=ttl,
            wait=wait,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        super().__init__(lock, (store, prefix), name, wait)


class Semaphore(BaseLock):
    """`aioelect.Semaphore` for threads, with a `store` as for `blocking.FencedLock`. A thread holds one permit at most.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> from aioelect import blocking
        >>> def ask() -> None:
        ...     with blocking.Semaphore("redis://localhost", "llm-api", permits=20, wait=30):
        ...         pass  # call the API
    """

    def __init__(
        self,
        store: BlockingStoreLike,
        name: str,
        *,
        permits: int,
        ttl: Duration = 15.0,
        wait: Duration | None = None,
        min_hold: Duration = 0.0,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        store = async_store(store)
        lock = _lock.Semaphore(
            store,
            name,
            permits=permits,
            ttl=ttl,
            wait=wait,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        super().__init__(lock, (store, prefix), name, wait)
