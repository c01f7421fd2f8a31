"""The errors of the redis-py classes. Each inherits from one of aioelect's errors and from one of redis-py's."""

from collections.abc import Iterator
from contextlib import contextmanager

from redis import exceptions

from aioelect.errors import AioelectError, LeaseLost, NotAcquired, StoreRejected, StoreUnavailable


class LockHeld(NotAcquired, exceptions.LockError):
    """The lock could not be acquired within `blocking_timeout`, because it has another holder."""


class LockLost(LeaseLost, exceptions.LockNotOwnedError):
    """The lock was lost, or has already been released."""


class LockRejected(StoreRejected, exceptions.ResponseError):
    """Redis rejected the request, for example because the user lacks a permission."""


class LockUnreachable(StoreUnavailable, exceptions.ConnectionError):
    """Redis is unreachable, too slow or out of memory."""


_ERRORS: dict[type[AioelectError], type[AioelectError]] = {
    NotAcquired: LockHeld,
    LeaseLost: LockLost,
    StoreRejected: LockRejected,
    StoreUnavailable: LockUnreachable,
}


@contextmanager
def translating(lock_name: object) -> Iterator[None]:
    """Translate aioelect's errors into the classes above."""
    try:
        yield
    except AioelectError as error:
        if type(error) not in _ERRORS:
            raise
        translated = _ERRORS[type(error)](str(error))
        vars(translated).update(vars(error), lock_name=lock_name)
        raise translated from error.__cause__
