"""Turn errors of PostgreSQL, and failures to reach it, into aioelect's exceptions.

Errors are classified by SQLSTATE, which needs no class of the driver. The server's messages can't contain an owner
value, since none is ever sent.
"""

from __future__ import annotations

from aioelect._errors import StoreError, StoreRejected, StoreUnavailable
from aioelect._stores.failure import CHECK_SERVER

# By SQLSTATE, or else by its class: the first two characters.
_UNAVAILABLE = {
    "08": "the connection was lost",
    "25006": "the server is read-only (a standby, or a failover)",
    "25P03": "the server closed an idle transaction",
    "40": "the transaction collided with another (serialization, deadlock)",
    "53300": "the server has too many connections",
    "55P03": "somebody holds a lock on the row or table",
    "57": "the server is shutting down, starting, or has cancelled the statement",
    "58": "the server's system failed",
}
_REJECTED = {
    "28": "the server refused the user or password: correct the DSN, or pg_hba.conf",
    "3D000": "the server has no such database: correct the DSN, or create it",
    "3F000": "the store's schema is missing: call `await store.create()` once, or run its DDL",
    "42P01": "the store's table is missing: call `await store.create()` once, or run its DDL",
    "42883": "the store's functions are missing: call `await store.create()` once, or run its DDL",
    "42501": "the database user lacks a privilege: grant what docs/postgres.md lists",
    "53": "the server is short of a resource: look into its log, its disk and its memory",
}


def is_answer(error: BaseException) -> bool:
    """Return True if the error is the reply to a statement, so that the connection can still be used."""
    state = _state_of(error)
    return state is not None and state[:2] not in ("08", "57", "58")


def refusal_of(error: BaseException) -> StoreError:
    """Return the store error for an exception from the driver."""
    state = _state_of(error)
    if state is None:
        return _no_connection(error)
    said = f"(server: {state} {error})"
    if why := _UNAVAILABLE.get(state, _UNAVAILABLE.get(state[:2])):
        reason = "readonly" if state == "25006" else "connection" if state[:2] == "08" else state
        return StoreUnavailable(f"{why}: try again when that is over {said}", reason=reason)
    why = _REJECTED.get(state, _REJECTED.get(state[:2], "the server refused, for a reason that aioelect doesn't know"))
    rejected = StoreRejected(f"{why} {said}", reason=state)
    rejected.passing = state[:2] == "53"  # it can pass without a change, but not soon
    return rejected


def _no_connection(error: BaseException) -> StoreError:
    if isinstance(error, StoreError):
        return error
    if isinstance(error, TimeoutError):
        return StoreUnavailable(f"the server could not be reached in time: {CHECK_SERVER}", reason="timeout")
    kind = type(error).__name__
    if kind == "TargetServerAttributeNotMatched":
        return StoreUnavailable(
            "the server is read-only (a standby, or a failover): try again when that is over", reason="readonly"
        )
    if kind == "ClientConfigurationError":
        return StoreRejected(f"the DSN, or a setting, is not understood: correct it ({error})", reason="settings")
    # Only the message of an OSError is shown: others might repeat the DSN, with its password.
    detail = str(error) if isinstance(error, OSError) else kind
    return StoreUnavailable(f"no connection to the server: {CHECK_SERVER} ({detail})", reason="connection")


def _state_of(error: BaseException) -> str | None:
    state: object = getattr(error, "sqlstate", None)
    return state if isinstance(state, str) and len(state) == 5 else None
