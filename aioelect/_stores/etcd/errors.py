"""Turn errors of etcd, and failures to reach it, into aioelect's exceptions."""

from __future__ import annotations

from collections.abc import Mapping

from aioelect._errors import StoreError, StoreRejected, StoreUnavailable
from aioelect._stores.failure import CHECK_SERVER

GONE = "requested lease not found"
KNOWN = "lease already exists"
SIGN_IN = ("invalid auth token", "revision of auth store is old")
"""Messages about an expired auth token. The request was not carried out, and succeeds after a new sign-in."""

# Errors are classified by gRPC status codes, which don't change. Where one code has several meanings, a part of the
# message decides.
_UNAVAILABLE = {
    "no leader": "the members have no leader at the moment",
    "leader changed": "the leader has just changed",
    "too many requests": "the cluster can't keep up with its requests",
    "request timed out": "the member got no answer from a majority",
    GONE: "the claim's lease ended before the claim was made",
}
_TRANSIENT = (1, 4, 10, 14)  # cancelled, deadline exceeded, aborted, unavailable
_REJECTED = {
    KNOWN: "there is such a lease",
    "database space exceeded": "the cluster is full: compact and defragment it, then clear its alarm (etcdctl alarm)",
    "permission denied": "the user lacks a permission: grant readwrite on the store's prefix, see docs/etcd.md",
    "user name is empty": "the cluster wants a user: give the store user= and password=",
    "authentication failed": "the cluster refused the user or password: correct user= and password=",
    "authentication is not enabled": "the cluster has no users: leave user= and password= out",
    "request is too large": "the request is larger than the cluster allows: shorten info=, or raise max-request-bytes",
}


def refusal_of(said: Mapping[str, object]) -> StoreError:
    """Return the exception for an error reply."""
    inner = said.get("error")
    if isinstance(inner, Mapping):  # streaming calls put the details in here
        said = {"code": inner.get("grpc_code"), **inner}
    text, code = str(said.get("message") or said), said.get("code")
    for part, why in _UNAVAILABLE.items():
        if part in text:
            return StoreUnavailable(f"{why}: try again when that is over (etcd: {text})", reason=part)
    if code in _TRANSIENT:
        return StoreUnavailable(f"the member can't answer now: {CHECK_SERVER} (etcd: {text})", reason="unavailable")
    for part, why in _REJECTED.items():
        if part in text:
            rejected = StoreRejected(f"{why} (etcd: {text})", reason=part)
            rejected.passing = part == "database space exceeded"
            return rejected
    return StoreRejected(f"etcd refused for a reason that is not known here ({text})", reason="unknown answer")


def no_connection(error: Exception) -> StoreUnavailable:
    """Return the exception for a member that can't be reached, or whose reply broke off."""
    return StoreUnavailable(
        f"no connection to etcd: {CHECK_SERVER} ({type(error).__name__}: {error})", reason="connection"
    )
