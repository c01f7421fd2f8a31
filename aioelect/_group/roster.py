"""The record that lists the members of a group. There is no I/O here."""

import hashlib
import json
from dataclasses import dataclass, field
from typing import Any, Self


@dataclass(slots=True)
class Member:
    """One instance in a group.

    Attributes:
        slot: the number of the lock that it holds to show that it is alive.
        proven: whether it has outlived its probation. Until then, it takes no work away from members that have.
        data: what `Partitions` or the scheduler store about it, and any fields of a later version.
    """

    identity: str
    slot: int
    proven: bool = False
    data: dict[str, Any] = field(default_factory=dict)


@dataclass(slots=True)
class Roster:
    """The members by their random ids, and further `data` as for `Member`."""

    members: dict[str, Member] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)

    @classmethod
    def decode(cls, record: str | None) -> Self:
        """Parse a record. A damaged one counts as empty, so the members join again."""
        try:
            data = json.loads(record or "")
            members = {
                key: Member(str(each.pop("identity")), int(each.pop("slot")), bool(each.pop("proven")), each)
                for key, each in data.pop("members").items()
            }
        except (ValueError, TypeError, AttributeError, KeyError):
            return cls()
        return cls(members, data)

    def encode(self) -> str:
        """Return the record. Equal rosters give equal records."""
        members = {
            key: member.data | {"identity": member.identity, "slot": member.slot, "proven": member.proven}
            for key, member in self.members.items()
        }
        return json.dumps(self.data | {"members": members}, sort_keys=True, separators=(",", ":"))

    def successors(self, key: str) -> list[str]:
        """Return the members whose slots this one watches: the next in the ring, and more if those are newcomers.

        A proven member watches all up to the next proven one. Otherwise a crash-looping instance could hide a dead
        member behind its incarnations, each of which seems alive for a ttl but watches nobody.
        """
        watched = []
        for other in sorted(self.members.keys() - {key}, key=lambda other: (other < key, other)):
            watched.append(other)
            if self.members[other].proven or not self.members[key].proven:
                break
        return watched

    def rank(self, key: str, item: str) -> tuple[bool, bytes]:
        """Return how strong a member's claim to an item is: proven members first, then by rendezvous hashing."""
        return self.members[key].proven, hashlib.blake2b(f"{key}:{item}".encode(), digest_size=8).digest()
