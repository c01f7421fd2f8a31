"""Which member of a group serves which partition. There is no I/O here.

The assignment is only a plan. What keeps two consumers apart is the lock of each partition. The roster has:

    count       for each member, how many partitions it knows of
    partitions  for each member, its share
    declined    for each partition that members have failed to serve, their ids in that order
"""

from collections.abc import Collection

from aioelect._group.roster import Roster


def balance(roster: Roster) -> None:
    """Share the partitions evenly, and move as few as possible.

    Once any member is proven, those on probation keep what they have, but get nothing more.
    """
    members = roster.members
    if not members:
        return
    count = min(member.data["count"] for member in members.values())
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
    """Keep a member's entries only for the partitions in `still`, and put it last for those in `again`."""
    declined: dict[str, list[str]] = roster.data.get("declined", {})
    for number in again:
        declined[str(number)] = [*(other for other in declined.get(str(number), ()) if other != key), key]
    current = {
        number: [other for other in keys if other in roster.members and (other != key or int(number) in still)]
        for number, keys in declined.items()
    }
    roster.data["declined"] = {number: keys for number, keys in current.items() if keys}


def partitions_of(roster: Roster, key: str) -> set[int]:
    """Return the partitions that a member should serve: its share, and those for which it is the substitute."""
    declined: dict[str, list[str]] = roster.data.get("declined", {})
    failing = set[str]().union(*declined.values())

    def server(number: int, owner: str) -> str:
        keys = declined.get(str(number), [])
        if owner not in keys:
            return owner
        willing = set(_eligible(roster)).difference(keys)
        if not willing:  # it fails everywhere, so they take turns until it works somewhere
            return keys[0]
        return max(willing, key=lambda other: (other not in failing, roster.rank(other, str(number))))

    shares = [(number, owner) for owner, member in roster.members.items() for number in member.data["partitions"]]
    return {number for number, owner in shares if server(number, owner) == key}


def _eligible(roster: Roster) -> list[str]:
    """Return the members that may be given more partitions."""
    return [key for key, member in roster.members.items() if member.proven] or list(roster.members)
