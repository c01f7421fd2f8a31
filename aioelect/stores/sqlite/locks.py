"""The requests for locks. A request that raises `Busy` is repeated from its start, so each one is idempotent.

Safety rests on the table's unique key: a lock is granted by inserting its row, which stays until it is released or has
expired. The queue is evaluated in Python, on rows that may be slightly old, which affects only fairness.

The time is read before a statement runs, so it may be slightly old too. That is safe: a holder counts its ttl from when
it sent the request, which is earlier still, and an old time only makes another holder's lock appear to last longer.
"""

import json
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple, Self

from aioelect._core.names import permit_name, split_permit
from aioelect._core.store import Claim, Granted, Held
from aioelect._util import clock
from aioelect.stores.sqlite.lock_file import LockFile

_NO_PERMIT = -1
_RESERVATION = 0.5  # the seconds for which a free lock is kept for the first waiter, which may have crashed
_OURS = "name = :name AND permit BETWEEN :low AND :high AND owner = :owner AND expires > :now AND NOT released"


class Scope(NamedTuple):
    """What a request may acquire: a plain lock, or any permit of a semaphore from `low` to `high`."""

    name: str
    low: int
    high: int

    @classmethod
    def of(cls, name: str, permits: int | None = None) -> Self:
        """Return the scope of a semaphore if `permits` is given, or else of a lock or of a permit such as "api#2"."""
        if permits:
            return cls(name, 0, permits - 1)
        name, permit = split_permit(name) or (name, _NO_PERMIT)
        return cls(name, permit, permit)


class _Lock(NamedTuple):
    permit: int
    owner: str
    identity: str
    metadata: str | None
    token: int
    since: int  # in microseconds on the wall clock
    expires: float


class _Waiter(NamedTuple):
    position: int
    low: int
    high: int
    waiter: str
    identity: str
    reserved: bool
    expires: float


class Rows(NamedTuple):
    """The rows of one name that had not expired when they were read. Their times are on `clock.now()`."""

    locks: list[_Lock]
    waiters: list[_Waiter]

    def held(self, scope: Scope) -> list[_Lock]:
        return [row for row in self.locks if scope.low <= row.permit <= scope.high]

    def free(self, scope: Scope) -> int:
        return scope.high - scope.low + 1 - len(self.held(scope))

    def ahead(self, scope: Scope, waiter: str | None) -> list[_Waiter]:
        queue = (row for row in self.waiters if (row.low, row.high) == (scope.low, scope.high))
        return list(takewhile(lambda row: row.waiter != waiter, queue))

    def delay(self, scope: Scope, waiter: str) -> float:
        """Return the seconds until the waiter should send its next request, unless these rows change."""
        served_first = self.ahead(scope, waiter)[: self.free(scope)]
        if sum(row.reserved for row in served_first) < self.free(scope):
            return 0.0  # the request will either acquire a free permit, or reserve it for a waiter ahead
        return max(0.0, min(row.expires for row in self.held(scope) + served_first) - clock.now())


def read_rows(file: LockFile, names: Sequence[str]) -> list[Rows]:
    query = """
        SELECT json_group_array(json_array(
            json((SELECT json_group_array(json_array(permit, owner, identity, metadata, token, since, expires + :offset))
                  FROM locks WHERE name = names.value AND expires > :now)),
            json((SELECT json_group_array(json_array(position, low, high, waiter, identity, reserved, expires + :offset))
                  FROM waiters WHERE name = names.value AND expires > :now))
        )) FROM json_each(:names) AS names
    """
    found = file.read(query, names=json.dumps(names), now=file.now(), offset=file.clock_offset)
    return [Rows([*map(_Lock._make, locks)], sorted(map(_Waiter._make, waiters))) for locks, waiters in found]


def names(file: LockFile) -> list[str]:
    query = "SELECT json_group_array(json_array(name, permit)) FROM locks WHERE expires > :now"
    found = file.read(query, now=file.now())
    return [name if permit == _NO_PERMIT else permit_name(name, permit) for name, permit in found]


def acquire(file: LockFile, scope: Scope, claim: Claim, queue: bool) -> Granted | Held:
    file.write("DELETE FROM locks WHERE expires <= :now", now=file.now())
    file.write("DELETE FROM waiters WHERE expires <= :now", now=file.now())
    (rows,) = read_rows(file, [scope.name])
    held, free = rows.held(scope), rows.free(scope)
    # A request that doesn't queue has only one attempt, which must not fail because of a waiter that has crashed.
    ahead = [row for row in rows.ahead(scope, claim.waiter) if queue or row.reserved]
    ours = next((row for row in held if row.owner == claim.owner), None)
    if ours and renew(file, scope, claim):  # an earlier attempt has succeeded
        permit, token = ours.permit, ours.token
    elif free > len(ahead):
        permit = min(set(range(scope.low, scope.low + len(held) + 1)) - {row.permit for row in held})
        token = file.grant(claim._replace(name=scope.name), permit)
    else:
        _reserve(file, ahead[:free])
        if queue:
            _enqueue(file, scope, claim)
        (rows,) = read_rows(file, [scope.name])
        return Held(rows.delay(scope, claim.waiter), held[0].identity if held else None)
    if rows.waiters:
        file.write("DELETE FROM waiters WHERE name = :name AND waiter = :waiter", name=scope.name, waiter=claim.waiter)
    return Granted(token, max(permit, 0))


def renew(file: LockFile, scope: Scope, claim: Claim) -> bool:
    statement = f"UPDATE locks SET renewed = :now, expires = :now + :ttl WHERE {_OURS}"  # noqa: S608 - no input
    return file.write(statement, **scope._asdict(), owner=claim.owner, ttl=claim.ttl, now=file.now()).rowcount > 0


def release(file: LockFile, scope: Scope, claim: Claim, again: bool, keep: float) -> bool:
    if not again:  # A late retry must not remove a successor with the same waiter ID, so compare the owner.
        file.write("DELETE FROM waiters WHERE name = :name AND owner = :owner", name=scope.name, owner=claim.owner)
    (rows,) = read_rows(file, [scope.name])
    freed = not keep and any(row.owner == claim.owner for row in rows.locks)
    _reserve(file, rows.ahead(scope, None)[: rows.free(scope) + freed])
    # This comes last, so that a repetition after `Busy` still finds the lock.
    action = "UPDATE locks SET released = 1, expires = :now + :keep" if keep else "DELETE FROM locks"
    cursor = file.write(f"{action} WHERE {_OURS}", **scope._asdict(), owner=claim.owner, keep=keep, now=file.now())
    return cursor.rowcount > 0


def force_release(file: LockFile, scope: Scope, token: int) -> bool:
    statement = "DELETE FROM locks WHERE name = :name AND permit = :low AND token = :token AND expires > :now"
    return file.write(statement, **scope._asdict(), token=token, now=file.now()).rowcount > 0


def _enqueue(file: LockFile, scope: Scope, claim: Claim) -> None:
    # A live waiter sends a request at least once per ttl, which keeps its place in the queue.
    statement = """
        INSERT INTO waiters (name, low, high, waiter, owner, identity, renewed, expires)
        VALUES (:name, :low, :high, :waiter, :owner, :identity, :now, :now + 1.25 * :ttl + 1)
        ON CONFLICT (name, waiter) DO UPDATE
        SET owner = :owner, identity = :identity, renewed = :now, expires = excluded.expires, reserved = 0
    """
    file.write(statement, **claim._asdict() | scope._asdict(), now=file.now())


def _reserve(file: LockFile, waiters: list[_Waiter]) -> None:
    statement = "UPDATE waiters SET reserved = 1, expires = :at WHERE position = :position AND waiter = :waiter"
    for row in waiters:
        if not row.reserved:
            file.write(statement, position=row.position, waiter=row.waiter, at=file.now() + _RESERVATION)
