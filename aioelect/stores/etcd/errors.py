"""Translates the errors of etcd and aiohttp into store errors."""

from collections.abc import Iterator
from contextlib import contextmanager

import aiohttp

from aioelect.errors import StoreError, StoreRejected, StoreUnavailable

# gRPC: cancelled, unknown, deadline, exhausted, aborted, internal, unavailable
_TEMPORARY_CODES = 1, 2, 4, 8, 10, 13, 14

# A code has several meanings, so a part of the message decides first.
_KNOWN = {
    "requested lease not found": (StoreUnavailable, "expired", "try again"),
    "database space exceeded": (StoreUnavailable, "full", "compact and defragment it, then disarm the alarm"),
    "invalid auth token": (StoreUnavailable, "authentication", "try again"),
    "revision of auth store is old": (StoreUnavailable, "authentication", "try again"),
    "revision in header is old": (StoreUnavailable, "authentication", "try again"),
    "permission denied": (StoreRejected, "permission", "grant the user readwrite on the store's prefix"),
    "user name is empty": (StoreRejected, "authentication", "pass user= and password="),
    "authentication failed": (StoreRejected, "authentication", "correct user= and password="),
    "authentication is not enabled": (StoreRejected, "authentication", "leave out user= and password="),
}


def from_reply(code: object, text: str) -> StoreError:
    """Return the error for a gRPC status."""
    for part, (kind, reason, advice) in _KNOWN.items():
        if part in text:
            return kind(f"etcd rejected the request ({text}): {advice}", reason=reason)
    if code in _TEMPORARY_CODES:
        return StoreUnavailable(f"etcd is unavailable ({text})", reason="timeout" if "timed out" in text else "other")
    return StoreRejected(f"etcd rejected the request ({text})")


@contextmanager
def translated() -> Iterator[None]:
    """Raise store errors in place of aiohttp's. They are not chained, since some carry the request's headers."""
    try:
        yield
    except TimeoutError:
        raise StoreUnavailable("etcd didn't answer in time", reason="timeout") from None
    except (aiohttp.ClientError, OSError) as error:
        raise StoreUnavailable(f"no connection to etcd: {error}", reason="connection") from None
