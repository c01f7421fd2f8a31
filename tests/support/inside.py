"""The inside of aioelect, as far as tests of what users see need it. A redesign changes this file, and not the tests.

Limits that would take minutes are made short; what a process remembers is forgotten; what should be gone is looked for.
The tests of the pure rules, the connection and the scripts import what they test, and nobody else does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator

import pytest

from aioelect._claim import clock, queue, tokens
from aioelect._claim.queue import names
from aioelect._claim.session import registry_of
from aioelect._claim.timing import MAX_RESPONSE, RELEASE_LIMIT, Timing
from aioelect._claim.tries import Campaign
from aioelect._leadership import stall
from aioelect._stores import channel
from aioelect._stores.opening import open_store
from aioelect._stores.permits import Permit, Permits, permit_store
from aioelect._stores.postgres.wire import lock_key
from aioelect._stores.quorum.node import COMMISSION, register_of
from aioelect._stores.redis import connection, registry, settings, wire
from aioelect._stores.registry import KEPT, Member, Record, Registry, Stand, StepDown
from aioelect.facts._log import log
from aioelect.facts._measures import INSTRUMENTS
from aioelect.testing import _janitor as janitor
from aioelect.testing._faults import NoReply, Request
from aioelect.testing._memory_registry import _groups
from aioelect.testing._virtual import virtual_loop
from support.memory import MemoryServer
from support.rules import Command

__all__ = [
    "AT_ONCE",
    "KEPT",
    "MAX_RESPONSE",
    "RELEASE_LIMIT",
    "Member",
    "MemoryServer",
    "NoReply",
    "Permit",
    "Permits",
    "Record",
    "Registry",
    "Request",
    "Stand",
    "StepDown",
    "Timing",
    "TokenSource",
    "acquiring",
    "clock",
    "commission_script",
    "forget_tokens",
    "hurry",
    "instruments",
    "janitor",
    "last_try_takes",
    "lock_key",
    "log",
    "members_of",
    "names",
    "open_store",
    "permit_store",
    "register_of",
    "registry_of",
    "releasing",
    "renewing",
    "resolving",
    "role_scripts",
    "stall",
    "tries",
    "virtual_loop",
    "without_waiting_awake",
]

TokenSource = Callable[[str], Awaitable[int]]
AT_ONCE = queue.AT_ONCE
"""So many tries of a crowd begin in one turn of the event loop; at first, twice as many."""
resolving = settings._resolving
"""Makes a pool that asks sentinels for the master out of the user's."""


def hurry(
    monkeypatch: pytest.MonkeyPatch,
    *,
    linger: float | None = None,
    idle: float | None = None,
    ping: float | None = None,
    proof: float | None = None,
) -> None:
    """Other limits than usual: of subscriptions that nobody needs, or that are silent."""
    given = {"_LINGER": linger, "_IDLE": idle, "_PING": ping, "_PROOF": proof}
    for name, seconds in given.items():
        if seconds is not None:
            monkeypatch.setattr(channel, name, seconds)


def last_try_takes(monkeypatch: pytest.MonkeyPatch, seconds: float) -> Iterator[float]:
    """Let who has waited long enough ask once more, with so little time; the iterator is empty once that was done."""
    real, rest = Campaign.time_for_try, iter([seconds])
    monkeypatch.setattr(Campaign, "time_for_try", lambda self, now: real(self, now) or next(rest, 0.0))
    return rest


def forget_tokens() -> None:
    """Go on as a process that has seen no token."""
    for seen in tokens._floors.values():
        seen.clear()


def without_waiting_awake(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the event loop sleep while an answer is on its way: awake, it makes as many turns as it has time for."""
    monkeypatch.setattr(connection, "_NEAR", 0.0)


def instruments() -> set[str]:
    """What is measured."""
    return set(INSTRUMENTS)


def tries() -> queue.Gate:
    """What keeps a crowd of tries in this event loop from beginning at once."""
    return queue.gate()


def members_of(server: MemoryServer, group: str) -> object:
    """Who takes part in a group, as a server in memory knows."""
    return _groups[server][group]


# -- what is sent to Redis


def role_scripts() -> list[str]:
    """The scripts that electors need beside those of a lock."""
    return [wire.body_of(script)[0].decode() for script in (registry._STAND, registry._LEAD, registry._HAND_OVER)]


def commission_script() -> bytes:
    """Lets a node of a quorum vote at once."""
    return wire.body_of(COMMISSION)[0]


def acquiring(command: Command) -> bool:
    """Match a try to acquire."""
    return _runs(command, wire.ACQUIRE, registry._STAND)


def renewing(command: Command) -> bool:
    """Match a renewal."""
    return _runs(command, wire.RENEW, registry._LEAD)


def releasing(command: Command) -> bool:
    """Match a release in any form, but not the question whether the server has a native one."""
    native = command.name in ("DELEX", "DELIFEQ") and wire.NOBODY not in command.args
    return native or _runs(command, wire.RELEASE, registry._HAND_OVER)


def _runs(command: Command, *scripts: wire.Script) -> bool:
    return command.name in ("EVAL", "EVALSHA") and any(command.args[1] in wire.body_of(script) for script in scripts)
