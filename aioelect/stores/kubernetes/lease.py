"""How a lock or a record is written in a Lease object."""

import hashlib
import math
import re
from collections.abc import Mapping
from copy import copy
from datetime import UTC, datetime
from typing import Literal, Self

from lightkube.models.coordination_v1 import LeaseSpec
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources import coordination_v1

from aioelect._core.store import Claim, Holder

_PART = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_VALID = re.compile(rf"{_PART}(\.{_PART})*")
_MAPPED = re.compile(r"(lock|record)-[0-9a-f]{24}$")
_PREFIX = "aioelect/"  # of our annotations
_USUAL_DURATION = 15


def lease_name(name: str, kind: Literal["lock", "record"] = "lock") -> str:
    """Return a lock's name as it is if Kubernetes allows it. Other names get a hash, so that no two collide."""
    if kind == "lock" and _VALID.fullmatch(name) and not _MAPPED.search(name):
        return name
    return "-".join([*re.findall("[a-z0-9]+", name.lower()[:100]), kind, _digest(name)])


def holder_identity(claim: Claim) -> str:
    """Return what stands for a claim in a Lease. It differs for each claim, and doesn't give the owner value away."""
    return f"{claim.identity}_{_digest(claim.owner)}"


class Lease:
    """One version of a Lease. A change returns a copy, which the server accepts only on top of this version."""

    def __init__(self, resource: coordination_v1.Lease) -> None:
        self.resource = resource
        self._meta = resource.metadata or ObjectMeta()
        self._spec = resource.spec or LeaseSpec()
        self.name: str = self._meta.name or ""
        self.exists: bool = self._meta.uid is not None
        self.holder: str = self._spec.holderIdentity or ""
        self.duration: int = self._spec.leaseDurationSeconds or _USUAL_DURATION
        self.renewed_at: datetime | None = self._spec.renewTime
        self.lock_name = self._annotation("name") or self.name
        self.record = self._annotation("record")

    @classmethod
    def missing(cls, name: str, namespace: str | None) -> Self:
        """Return a Lease that doesn't exist yet."""
        labels = {"app.kubernetes.io/managed-by": "aioelect"}
        return cls(coordination_v1.Lease(metadata=ObjectMeta(name=name, namespace=namespace, labels=labels)))

    @property
    def token(self) -> int:
        """The resourceVersion of the write that began the term. The next write saves it in an annotation."""
        return int(self._annotation("token") or self._meta.resourceVersion or 0)

    def describe(self, remaining: float) -> Holder:
        """Return what is known of the holder."""
        if self._annotation("holder") != self.holder:  # client-go keeps our annotations when it takes over
            return Holder(self.holder, None, remaining)
        return Holder(self.holder.rpartition("_")[0], self.token, remaining, self._annotation("metadata"))

    def seems_abandoned(self) -> bool:
        """Guess whether it has expired, from our wall clock and the server's. That is never enough to take it."""
        writes = [entry.time for entry in self._meta.managedFields or () if entry.time]
        written_at = max(writes, default=self.renewed_at)
        return written_at is None or (datetime.now(UTC) - written_at).total_seconds() > self.duration

    def taken(self, claim: Claim, now: datetime) -> Self:
        """Begin a term."""
        spec = copy(self._spec)
        spec.holderIdentity = holder = holder_identity(claim)
        spec.leaseDurationSeconds = _duration(claim.ttl)
        spec.acquireTime = spec.renewTime = now
        spec.leaseTransitions = ((spec.leaseTransitions or 0) + 1) % 2**31 if self.exists else 0
        return self._with(spec, {"name": claim.name, "holder": holder, "metadata": claim.metadata, "token": None})

    def renewed(self, seconds: float, token: int, now: datetime) -> Self:
        """Keep the holder for at least this long."""
        spec = copy(self._spec)
        spec.leaseDurationSeconds = _duration(seconds)
        spec.renewTime = now
        return self._with(spec, {"token": str(token)})

    def freed(self, now: datetime) -> Self:
        """Remove the holder, as client-go does."""
        spec = copy(self._spec)
        spec.holderIdentity = ""
        spec.leaseDurationSeconds = 1
        spec.acquireTime = spec.renewTime = now
        return self._with(spec, {"holder": None, "metadata": None, "token": None})

    def with_record(self, value: str) -> Self:
        """Set the record."""
        return self._with(self._spec, {"record": value})

    def _annotation(self, key: str) -> str | None:
        return (self._meta.annotations or {}).get(_PREFIX + key)

    def _with(self, spec: LeaseSpec, changes: Mapping[str, str | None]) -> Self:
        meta = copy(self._meta)  # with its uid: otherwise an update would bring a deleted Lease back
        annotations = (meta.annotations or {}) | {_PREFIX + key: value for key, value in changes.items()}
        meta.annotations = {key: value for key, value in annotations.items() if value is not None}
        meta.managedFields = None  # the server keeps them
        return type(self)(coordination_v1.Lease(metadata=meta, spec=spec))


def _duration(seconds: float) -> int:
    # client-go cuts times to whole seconds, so it may overlook a renewal and start counting up to a second early.
    return math.ceil(seconds) + 1


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]
