"""Locks for threads. For each `with` block, a task in the background stays in an `async with` block."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from functools import partial
from types import TracebackType

from aioelect import _lock, _protocols
from aioelect._core.settings import TokenSource
from aioelect._util.log import logger
from aioelect._util.tasks import join
from aioelect._util.validation import Duration
from aioelect.blocking._clients import BlockingStoreLike, async_store
from aioelect.blocking._loop import background_loop
from aioelect.blocking._term import Term
from aioelect.errors import LeaseLost, NotAcquired, UsageError
from aioelect.events import Listener


class _Hold:
    """One acquisition by a thread. Holds with equal keys exclude each other."""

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

    @property
    def term(self) -> Term:
        return self._entered.result()

    def enter(self, lock: AbstractAsyncContextManager[_protocols.Term]) -> Term:
        try:
            background_loop().check_can_run()
            self._task = background_loop().submit(self._hold(lock))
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

    async def _hold(self, lock: AbstractAsyncContextManager[_protocols.Term]) -> None:
        try:
            async with lock as term:
                self._entered.set_result(Term(term))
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
    """The two ways to hold a lock: `with`, and `acquire()` or `try_acquire()` followed by `release()`."""

    def __init__(
        self, make_lock: Callable[..., _lock.BaseLock], namespace: object, name: str, wait: Duration | None
    ) -> None:
        self._make_lock = make_lock
        self._lock = make_lock(wait=wait)
        self._name = name
        self._key = type(self._lock), namespace, name
        self._wait = wait
        self._blocks: set[_Hold] = set()
        self._acquired: dict[threading.Thread, _Hold] = {}
        self._had_ambiguous_exit = False

    def acquire(self) -> Term:
        """Take the lock, and renew it until this thread calls `release()`. An interrupted call is undone.

        Raises:
            NotAcquired: others held the lock for the whole `wait`.
            StoreError: the store was unavailable, or rejected the request.
            UsageError: this thread already holds the lock, or an earlier block of this object could not be exited.
        """
        return self._acquire(self._lock, self._wait)

    def try_acquire(self) -> Term | None:
        """Try once, whatever `wait` is, and return None if the lock is taken. Otherwise this works like `acquire()`."""
        try:
            return self._acquire(self._make_lock(wait=0), 0)
        except NotAcquired:
            return None

    def release(self) -> bool:
        """Release the lock that this thread has acquired. If the call is interrupted, the release continues.

        Returns:
            False if the lock had been lost. Also False in a forked child, which leaves the lock to its parent.

        Raises:
            UsageError: this thread has not acquired the lock, or has already released it.
        """
        hold = self._acquired.pop(threading.current_thread(), None)
        if hold is None:
            message = f"this thread has not acquired {self._name!r}: call release() once, in the thread that did"
            raise UsageError(message, name=self._name, reason="release")
        was_valid = hold.term.is_valid
        try:
            hold.leave()
        except LeaseLost:
            return False
        return was_valid

    def __enter__(self) -> Term:
        """Take the lock as `acquire()` does."""
        hold = self._new_hold(self._wait)
        term = hold.enter(self._lock)
        self._blocks.add(hold)
        return term

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lock. Another thread may exit a block only if this object has exactly one open.

        Raises:
            LeaseLost: the lock was lost, and the block raised no error of its own.
            UsageError: another thread entered the block, and several are open. No permit is released, and this object
                can't be entered again.
        """
        hold = self._exiting_block()
        self._blocks.remove(hold)
        try:
            hold.leave()
        except LeaseLost:
            if exc is None:
                raise

    def _acquire(self, lock: _lock.BaseLock, wait: Duration | None) -> Term:
        hold = self._new_hold(wait)
        term = hold.enter(lock)
        self._acquired[hold.thread] = hold
        return term

    def _new_hold(self, wait: Duration | None) -> _Hold:
        if self._had_ambiguous_exit:  # its permit stays taken, so a caller could wait forever
            raise self._ambiguous_exit_error()
        held = [hold for hold in _own_holds() if hold.is_open]
        for hold in held:
            same_object = hold in self._blocks or hold is self._acquired.get(hold.thread)
            if same_object or (hold.key == self._key and wait is None):
                message = f"this thread already holds {self._name!r}, which is not reentrant"
                raise UsageError(message, name=self._name)
        hold = _Hold(self._key)
        _holds.set((*held, hold))
        return hold

    def _exiting_block(self) -> _Hold:
        """Return the block of this thread, or else the only open one: a generator may be resumed by another thread."""
        holds = [hold for hold in _own_holds() if hold in self._blocks] or list(self._blocks)
        if len(holds) == 1:
            return holds[0]
        if not holds:
            raise UsageError(f"{self._name!r} has no open block to exit", name=self._name)
        self._had_ambiguous_exit = True
        error = self._ambiguous_exit_error()
        logger.error("%s", error)  # if the garbage collector is closing a generator, nobody catches the error
        raise error

    def _ambiguous_exit_error(self) -> UsageError:
        message = (
            f"a block of {self._name!r} was exited outside the thread and context that entered it while several were "
            "open, so its permit can't be identified and stays taken: create a separate Semaphore object inside each "
            "generator or streaming response"
        )
        return UsageError(message, name=self._name, reason="ambiguous exit")


class FencedLock(BaseLock):
    """`aioelect.FencedLock` for threads. Many threads may share one object.

    Args:
        store: a URL, a `redis.Redis` (one server or Sentinel), or anything that `aioelect.FencedLock` takes.
        name, ttl, wait, min_hold, identity, prefix, tokens, listeners: as for `aioelect.FencedLock`. `tokens` and
            `listeners` run in the background thread.

    Raises:
        ConfigurationError: if an argument is invalid.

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
        make_lock = partial(
            _lock.FencedLock,
            store,
            name,
            ttl=ttl,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        super().__init__(make_lock, (store, prefix), name, wait)


class Semaphore(BaseLock):
    """`aioelect.Semaphore` for threads, with a `store` as for `blocking.FencedLock`. A thread holds one permit at most.

    Raises:
        ConfigurationError: if an argument is invalid.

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
        make_lock = partial(
            _lock.Semaphore,
            store,
            name,
            permits=permits,
            ttl=ttl,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        super().__init__(make_lock, (store, prefix), name, wait)
