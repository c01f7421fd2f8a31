"""The record that lists the members of a group. This module does no I/O."""

import hashlib
import json
from dataclasses import dataclass, field
from typing import Any, Self

from aioelect._util.decoding import parse_json, typed

MAX_PARTITIONS = 1024
_MAX_SLOT = 2**32

# The types of the fields that `Partitions` and the scheduler keep in the `data` of a roster or a member.
_DATA_TYPES = {
    "count": int,
    "partitions": tuple[int, ...],
    "declined": dict[str, tuple[str, ...]],
    "revision": int,
    "id": str,
    "vacancies": int,
    "vacant": tuple[str, ...],
}

# A store that keeps losing its data must not keep a dead member in the group. One restoration would be too few, because
# a live member may need longer to reconnect than the store needs to restart again.
_MAX_RESTORATIONS = 2


@dataclass(slots=True)
class Member:
    """One instance in a group.

    Attributes:
        slot: the number of the lock that the member holds to prove that it is alive.
        proven: whether the member has completed its probation, which is the first 1.1 ttl after it has joined. Until
            then, it takes no work away from members that have.
        data: the fields that `Partitions` or the scheduler store about the member, and any fields that were written by
            a later version of aioelect.
        restored: how often the roster has been lost and restored since the member itself last read it.
    """

    identity: str
    slot: int
    proven: bool = False
    data: dict[str, Any] = field(default_factory=dict)
    restored: int = 0


@dataclass(slots=True)
class Roster:
    """The members of a group, keyed by their random IDs. `data` holds additional fields about the whole group."""

    members: dict[str, Member] = field(default_factory=dict)
    data: dict[str, Any] = field(default_factory=dict)
    was_corrupt: bool = False

    @classmethod
    def decode(cls, record: str | None) -> Self:
        """Parse a record. A corrupt record is treated as empty, which makes the members join again."""
        try:
            data = parse_json(record or "", dict)
            members = typed("members", dict[str, dict], data.pop("members"))  # type: ignore[type-arg]
            roster = cls({key: _decode_member(each) for key, each in members.items()}, _checked(data))
        except (ValueError, KeyError):
            return cls(was_corrupt=record is not None)
        return roster if roster._is_consistent() else cls(was_corrupt=True)

    def encode(self) -> str:
        """Serialize the roster. Equal rosters produce identical records."""
        members = {
            key: member.data
            | {"identity": member.identity, "slot": member.slot, "proven": member.proven, "restored": member.restored}
            for key, member in self.members.items()
        }
        return json.dumps(self.data | {"members": members}, sort_keys=True, separators=(",", ":"))

    def mark_restored(self) -> None:
        """Note that this copy replaces a lost roster. Drop the members that didn't return after earlier losses."""
        self.members = {key: member for key, member in self.members.items() if member.restored < _MAX_RESTORATIONS}
        for member in self.members.values():
            member.restored += 1

    def successors(self, key: str) -> list[str]:
        """Return the IDs of the members that the member `key` must check for crashes.

        The members form a ring, in the order of their IDs, and each checks the next one. An established (`proven`)
        member also checks those that follow, up to and including the next established member. Otherwise an instance
        that keeps crashing could hide the dead member after it: each of its processes appears to be alive for a ttl,
        but checks nobody.
        """
        watched = []
        for other in sorted(self.members.keys() - {key}, key=lambda other: (other < key, other)):
            watched.append(other)
            if self.members[other].proven or not self.members[key].proven:
                break
        return watched

    def rank(self, key: str, item: str) -> tuple[bool, bytes]:
        """Return a sort key that says how strongly the member `key` is preferred for a job or partition, `item`.

        Established (`proven`) members rank above new ones. Ties are broken by a hash of the member and the item
        (rendezvous hashing), so all instances compute the same order.
        """
        return self.members[key].proven, hashlib.blake2b(f"{key}:{item}".encode(), digest_size=8).digest()

    def _is_consistent(self) -> bool:
        assigned = [number for member in self.members.values() for number in member.data.get("partitions", ())]
        return len(assigned) == len(set(assigned)) and all(
            key.isascii() and member.slot <= _MAX_SLOT and 1 <= member.data.get("count", 1) <= MAX_PARTITIONS
            for key, member in self.members.items()
        )


def _decode_member(data: dict[str, Any]) -> Member:
    identity = typed("identity", str, data.pop("identity"))
    slot = typed("slot", int, data.pop("slot"))
    proven = typed("proven", bool, data.pop("proven"))
    restored = typed("restored", int, data.pop("restored", 0))
    return Member(identity, slot, proven, _checked(data), restored)


def _checked(data: dict[str, Any]) -> dict[str, Any]:
    for name in data.keys() & _DATA_TYPES.keys():
        typed(name, _DATA_TYPES[name], data[name])
    return data
