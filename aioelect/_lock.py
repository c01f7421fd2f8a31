"""`FencedLock`, `Lease` and `Semaphore`. Start reading here, then go on to `_core/acquire.py` and `_core/term.py`."""

import dataclasses
import functools
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from types import TracebackType
from typing import ParamSpec, TypeVar

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.acquire import acquire
from aioelect._core.blocks import Blocks
from aioelect._core.settings import Settings, TokenSource
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import NotAcquired, NotHeld, UsageError
from aioelect.events import Listener

P = ParamSpec("P")
R = TypeVar("R")

_BY_ARGUMENTS = "(by arguments)"


class BaseLock:
    """The three ways to hold a lock: `async with`, as a decorator, and `acquire()`."""

    def __init__(self, settings: Settings, wait: Duration | None, make_name: Callable[..., str] | None = None) -> None:
        self._settings = settings
        self._wait = None if wait is None else validation.seconds("wait", wait)
        self._make_name = make_name
        self._blocks = Blocks(settings)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._settings.name!r} ttl={self._settings.ttl:g} wait={self._wait}>"

    async def acquire(self) -> Term:
        """Acquire the lock without a block, and hold it until you call `await term.release()`.

        If the lock is lost, your code is not cancelled, so call `term.check()` before each write. A call that fails or
        is cancelled leaves no lock behind, or at worst one that expires after a ttl.

        Raises:
            NotAcquired: others had the lock for the whole `wait`.
            StoreUnavailable: the store gave no usable answer in that time.
            StoreRejected: the store rejected the request, for example because of bad credentials.
            UsageError: this task already holds the lock, and would wait forever.

        Examples:
            >>> term = await FencedLock(redis, "migration").acquire()
            >>> await term.release()
            True
        """
        self._check_named()
        return await acquire(self._settings, self._wait)

    async def try_acquire(self) -> Term | None:
        """Like `acquire()`, but make a single attempt, and return None if somebody else holds the lock.

        Raises:
            StoreError: the store didn't answer, or rejected the request.

        Examples:
            >>> if term := await FencedLock(redis, "migration").try_acquire():
            ...     await term.release()
            True
        """
        self._check_named()
        try:
            return await acquire(self._settings, 0)
        except NotAcquired:
            return None

    async def __aenter__(self) -> Term:
        """Take the lock as `acquire()` does. If it is lost, the block is cancelled."""
        self._check_named()
        return await self._blocks.enter(self._wait)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Release the lock as `Term.release()` does. Your own errors and cancellations come out unchanged.

        Raises:
            LeaseLost: the lock was lost while the block ran.
            UsageError: another task entered the block, and this object has several blocks open.
        """
        return await self._blocks.exit(exc)

    def __call__(self, function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[object, object, R]]:
        """Decorate an async function, so that each call holds the lock."""
        validation.function("function", function)

        @functools.wraps(function)
        async def locked(*args: P.args, **kwargs: P.kwargs) -> R:
            settings = self._settings
            if self._make_name:
                settings = dataclasses.replace(settings, name=validation.name("name", self._make_name(*args, **kwargs)))
            async with BaseLock(settings, self._wait):
                return await function(*args, **kwargs)
            raise NotHeld(f"{settings.name!r} was resigned before the function returned", name=settings.name)

        return locked

    def _check_named(self) -> None:
        if self._make_name:
            raise UsageError("name is a function, which works only in a decorator: pass a str", reason="name")


class FencedLock(BaseLock):
    """A lock that one task holds at a time, across all instances, with a fencing token for its writes.

    It is renewed while you hold it. Many tasks may share one object, but the lock is not reentrant. Fencing follows
    Martin Kleppmann, "How to do distributed locking" (2016). Durations are seconds or timedelta.

    Args:
        store: a URL, a `redis.asyncio` client (one server, Sentinel or Cluster), or a store from `aioelect.stores`.
        name: what you lock: 1 to 200 bytes, without braces or control characters. In a decorator it may be a function
            of the call's arguments.
        ttl: how long the lock outlives a crash, 0.1 s to 24 h.
        wait: how long to try. 0 tries once; None waits as long as it takes. The first attempt is always made, and
            a request is never cut short, so a call can take longer while the store is overloaded or silent.
        min_hold: keep the name taken for at least this long, even if you release it sooner; at most `ttl`.
        identity: the name of this instance, as others see it. Default: host name and process id.
        prefix: the prefix of the keys, for a URL or a Redis client. Default: "aioelect". A store object has its own.
        tokens: an async function that takes the name and returns a token higher than all before, such as
            `aioelect.fencing.PostgresSequence`. Default: the store makes the tokens.
        listeners: functions that get each of the `aioelect.events`. They are called in addition to the metrics.

    Raises:
        ConfigurationError: an argument is invalid.

    Examples:
        >>> async with FencedLock(redis, "stock:SKU-001", ttl=10, wait=5) as term:
        ...     print(term.token > 0)
        True
        >>> @FencedLock(redis, lambda order_id: f"order:{order_id}")
        ... async def pay(order_id: int) -> None: ...
        >>> await pay(7)
    """

    def __init__(
        self,
        store: StoreLike,
        name: str | Callable[..., str],
        *,
        ttl: Duration = 15.0,
        wait: Duration | None = None,
        min_hold: Duration = 0.0,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        name, make_name = (_BY_ARGUMENTS, name) if callable(name) else (name, None)
        settings = make_settings(
            store,
            name,
            "lock",
            ttl=ttl,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        super().__init__(settings, wait, make_name)


class Lease(BaseLock):
    """A claim on a name for a limited time. Unlike a `FencedLock`, it is never renewed unless you call `term.renew()`.

    The term is valid for 0.8 ttl from the acquisition or the last renewal. An `async with` block is cancelled at that
    deadline, and raises `LeaseLost`. After `acquire()` or `try_acquire()`, nothing cancels the caller. The idea is from
    Gray and Cheriton, "Leases" (1989).

    Args:
        wait: how long to keep trying, in seconds or as a timedelta. The default is a single attempt.
        store, name, ttl, min_hold, identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is invalid.

    Examples:
        >>> if term := await Lease(redis, "report", ttl=60).try_acquire():
        ...     await term.renew()
        ...     await term.release()
        True
    """

    def __init__(
        self,
        store: StoreLike,
        name: str | Callable[..., str],
        *,
        ttl: Duration = 15.0,
        wait: Duration | None = 0.0,
        min_hold: Duration = 0.0,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Iterable[Listener] | None = None,
    ) -> None:
        name, make_name = (_BY_ARGUMENTS, name) if callable(name) else (name, None)
        settings = make_settings(
            store,
            name,
            "lock",
            ttl=ttl,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            auto_renew=False,
        )
        super().__init__(settings, wait, make_name)


class Semaphore(BaseLock):
    """At most `permits` holders at a time, across all instances: for API calls, licences or heavy jobs.

    Each permit is a lock with its own tokens, and `term.permit` is its number. A lock of the same name is independent.
    Permits are renewed while you hold them. Many tasks may share one object, but an async generator or a streaming
    response needs an object of its own, because it may be finished by another task.

    Args:
        permits: 1 to 1000. If instances disagree during a deploy, the larger number applies.
        store, name, ttl, wait, min_hold, identity, prefix, tokens, listeners: as for `FencedLock`.

    Raises:
        ConfigurationError: an argument is invalid.

    Examples:
        >>> async with Semaphore(redis, "llm-api", permits=20, wait=30) as term:
        ...     print(0 <= term.permit < 20)
        True
    """

    def __init__(
        self,
        store: StoreLike,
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
        permits = validation.integer("permits", permits, minimum=1, maximum=1000)
        settings = make_settings(
            store,
            name,
            "semaphore",
            ttl=ttl,
            min_hold=min_hold,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
            permits=permits,
        )
        super().__init__(settings, wait)
