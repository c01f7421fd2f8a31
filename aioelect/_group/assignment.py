"""Assigns partitions to the members of a group. This module does no I/O.

The assignment is only a plan. Each partition's lock is what prevents two consumers from running at the same time. The
plan is stored in the roster, which is the record that lists the group's members, in these fields:

    count       for each member, the number of partitions that it is configured with
    partitions  for each member, the partitions that are assigned to it
    declined    for each failing partition, the IDs of the members on which it has failed, oldest first
"""

from collections.abc import Collection

from aioelect._group.roster import MAX_PARTITIONS, Roster


def balance(roster: Roster) -> None:
    """Distribute the partitions evenly, moving as few as possible.

    Members on probation, which have usually just started, keep their partitions but receive no new ones. If all members
    are on probation, this restriction doesn't apply.
    """
    members = roster.members
    if not members:
        return
    count = min(member.data.get("count", MAX_PARTITIONS) for member in members.values())
    shares = {key: [n for n in member.data.get("partitions", ()) if n < count] for key, member in members.items()}
    eligible = _eligible(roster)
    share, extra = divmod(count - sum(len(shares[key]) for key in members.keys() - eligible), len(eligible))
    eligible.sort(key=lambda key: (-len(shares[key]), key))
    quotas = {key: share + (rank < extra) for rank, key in enumerate(eligible)}
    for key, quota in quotas.items():
        del shares[key][quota:]
    free = sorted(set(range(count)).difference(*shares.values()))
    for key, quota in quotas.items():
        while len(shares[key]) < quota:
            shares[key].append(free.pop())
    for key, member in members.items():
        member.data["partitions"] = sorted(shares[key])


def decline(roster: Roster, key: str, *, still: Collection[int], again: Collection[int]) -> None:
    """Update the roster's lists of the members on which each partition is failing.

    Args:
        roster: the roster to modify.
        key: the ID of the member whose entries are updated.
        still: the partitions for which the member stays listed. It is removed from all other lists.
        again: the partitions that have just failed on the member. It moves to the end of their lists.
    """
    declined: dict[str, list[str]] = roster.data.get("declined", {})
    for number in again:
        declined[str(number)] = [*(other for other in declined.get(str(number), ()) if other != key), key]
    kept = set(map(str, still))
    current = {
        number: [other for other in keys if other in roster.members and (other != key or number in kept)]
        for number, keys in declined.items()
    }
    roster.data["declined"] = {number: keys for number, keys in current.items() if keys}


def partitions_of(roster: Roster, key: str) -> set[int]:
    """Return the partitions that the member `key` should consume, including those that fail on other members."""
    declined: dict[str, list[str]] = roster.data.get("declined", {})
    failing = set[str]().union(*declined.values())

    def server(number: int, owner: str) -> str:
        keys = declined.get(str(number), [])
        if owner not in keys:
            return owner
        willing = set(_eligible(roster)).difference(keys)
        if not willing:  # the partition fails on every member, so they take turns until one succeeds
            return keys[0]
        return max(willing, key=lambda other: (other not in failing, roster.rank(other, str(number))))

    shares = [(number, owner) for owner, member in roster.members.items() for number in member.data["partitions"]]
    return {number for number, owner in shares if server(number, owner) == key}


def _eligible(roster: Roster) -> list[str]:
    """Return the members that may be given more partitions: those past their probation, or else all members."""
    return [key for key, member in roster.members.items() if member.proven] or list(roster.members)
