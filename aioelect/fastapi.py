"""A lock that a FastAPI route takes in its signature, such as one for each order. It needs FastAPI 0.121 or newer."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Annotated

from fastapi import Depends, HTTPException, params

from aioelect._arguments import StoreLike
from aioelect._core.settings import TokenSource
from aioelect._lock import FencedLock
from aioelect._protocols import Term
from aioelect._util import validation
from aioelect._util.validation import Duration
from aioelect.errors import ConfigurationError, LeaseLost, NotAcquired, StaleToken, StoreError
from aioelect.events import Listener
from aioelect.stores.memory import MemoryStore

__all__ = ["locked"]

_RETRY = {"Retry-After": "1"}


def locked(
    store: StoreLike | Callable[..., StoreLike | Awaitable[StoreLike] | AsyncIterator[StoreLike]],
    name: str | Callable[..., str | Awaitable[str]],
    *,
    ttl: Duration = 15.0,
    wait: Duration | None = 5.0,
    min_hold: Duration = 0.0,
    identity: str | None = None,
    prefix: str | None = None,
    tokens: TokenSource | None = None,
    listeners: Sequence[Listener] | None = None,
) -> params.Depends:
    """Return a dependency that holds a `FencedLock` while the route runs, and gives it the term.

    The lock is released before the response is sent. The client gets 409 if others had the lock for the whole `wait`,
    and 503 if the lock is lost, the store fails or a guard refuses a write. An invalid name gives 422.

    Args:
        store: a URL, a client or a store, or a FastAPI dependency that gives one.
        name: a fixed name, or a FastAPI dependency that returns the name. Annotate its parameters as in the route, so
            that "/orders/7" and "/orders/07" share a lock.
        ttl, wait, min_hold, identity, prefix, tokens, listeners: as for `FencedLock`, but `wait` is 5 s by default.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> async def order_name(order_id: int) -> str:
        ...     return f"order:{order_id}"
        >>> async def pay(order_id: int, term: Annotated[Term, locked(redis, order_name)]) -> None: ...
    """
    if isinstance(name, str) and "{" in name:
        raise validation.invalid_argument(
            "name", name, "a fixed name, or a function like `def order_name(order_id: int) -> str`"
        )
    make_lock = partial(
        FencedLock, ttl=ttl, wait=wait, min_hold=min_hold, identity=identity, tokens=tokens, listeners=listeners
    )
    # Refuse bad arguments now, rather than at the first request.
    make_lock(MemoryStore() if callable(store) else store, "name" if callable(name) else name)
    get_store, get_name = _dependency("store", store), _dependency("name", name)

    async def hold(
        store: Annotated[StoreLike, Depends(get_store)], name: Annotated[str, Depends(get_name)]
    ) -> AsyncIterator[Term]:
        try:
            validation.name("name", name)
        except ConfigurationError as error:
            raise HTTPException(422, "a parameter is too long, or has characters that are not allowed") from error
        try:
            async with make_lock(store, name, prefix=prefix) as term:
                yield term
        # Our own messages name hosts and processes, so clients don't get to see them.
        except NotAcquired as error:
            raise HTTPException(409, "somebody else is working on this: try again", _RETRY) from error
        except (LeaseLost, StaleToken, StoreError) as error:
            raise HTTPException(503, "not available at the moment: try again", _RETRY) from error

    return params.Depends(hold, scope="function")


def _dependency(argument: str, value: object) -> Callable[..., object]:
    async def constant() -> object:
        return value

    if not callable(value):
        return constant
    for parameter in inspect.signature(value).parameters.values():
        if parameter.annotation is parameter.empty and parameter.default is parameter.empty:
            # FastAPI would pass the client's raw text, and one order could have several locks.
            raise validation.invalid_argument(
                argument, value, f"a function with a type annotation for {parameter.name!r}"
            )
    return value
