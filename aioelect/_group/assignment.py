"""The members of a group, and which partitions each of them should have.

One record holds the assignment, and changes only when a member joins or leaves. A member shows that it is alive by
holding a lock of its own. The members form a ring, in which each removes its successor when that lock is gone.

The assignment is only a plan. What keeps two consumers apart is the lock of each partition.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple


class Member(NamedTuple):
    """One instance: its identity, how many partitions it knows of, and which are assigned to it."""

    identity: str
    total: int
    partitions: list[int]


def decode(record: str | None) -> dict[str, Member]:
    """Return the members by id. A damaged record counts as empty, and the members join again."""
    try:
        return {key: Member(*fields) for key, fields in json.loads(record or "{}").items()}
    except (ValueError, TypeError, AttributeError):
        return {}


def joined(key: str, member: Member, record: str | None) -> str:
    """Return the record with this member in it."""
    return _encode({key: member} | decode(record))


def left(key: str, record: str | None) -> str:
    """Return the record without this member."""
    return _encode({other: member for other, member in decode(record).items() if other != key})


def successor(key: str, members: Mapping[str, Member]) -> str | None:
    """Return the next member in the ring, or None if there is no other."""
    others = sorted(members.keys() - {key}, key=lambda other: (other < key, other))
    return others[0] if others else None


def _encode(members: Mapping[str, Member]) -> str:
    return json.dumps(_balance(members) if members else {}, sort_keys=True, separators=(",", ":"))


def _balance(members: Mapping[str, Member]) -> dict[str, Member]:
    """Share the partitions evenly, and move as few as possible."""
    total = min(member.total for member in members.values())
    share, extra = divmod(total, len(members))
    richest_first = sorted(members, key=lambda key: (-len(members[key].partitions), key))
    quota = {key: share + (rank < extra) for rank, key in enumerate(richest_first)}
    assigned = {key: [n for n in members[key].partitions if n < total][: quota[key]] for key in richest_first}
    free = sorted(set(range(total)).difference(*assigned.values()))
    for key, partitions in assigned.items():
        while len(partitions) < quota[key]:
            partitions.append(free.pop())
    return {key: member._replace(partitions=sorted(assigned[key])) for key, member in members.items()}
