"""Who leads: reading it from the store, following it, and asking the leader to step down."""

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from aioelect._core import timing
from aioelect._core.records import record_store, update_record
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings
from aioelect._core.store import Holder, RecordStore
from aioelect._core.term import LockTerm
from aioelect._protocols import Term
from aioelect._util import clock, validation
from aioelect._util.tasks import Alarm
from aioelect.errors import StoreError

_MAX_METADATA = 1024


@dataclass(frozen=True, slots=True)
class Leader:
    """Who leads. None for what the store doesn't know.

    Attributes:
        identity: the name of the instance.
        token: the store's token of its term. It differs from `term.token` if the leader has its own `tokens`.
        metadata: what the leader has passed as `metadata`.
    """

    identity: str | None
    token: int | None
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)


class TermStarted(NamedTuple):
    """This instance leads. Start work with `term.start_soon()`, so that it ends with the term."""

    term: Term


class TermEnded(NamedTuple):
    """This instance no longer leads, and its work has ended. `reason` is "released", or that of a `LeaseLost`."""

    term: Term
    reason: str


class LeaderChanged(NamedTuple):
    """Another instance leads now, or this one, or nobody (None)."""

    leader: Leader | None


def encode_metadata(metadata: object) -> str:
    """Return metadata as a store keeps it."""
    if isinstance(metadata, Mapping) and all(isinstance(part, str) for item in metadata.items() for part in item):
        encoded = json.dumps(dict(metadata), separators=(",", ":"))
        if len(encoded) <= _MAX_METADATA:
            return encoded
    raise validation.invalid_argument("metadata", metadata, f"a dict of strings, at most {_MAX_METADATA} bytes as JSON")


async def read_leader(settings: Settings) -> Leader | None:
    """Ask the store once."""
    return _as_leader(await settings.store.holder(settings.name, timeout=timing.request_timeout(settings.ttl)))


async def observe(settings: Settings, *, reached: bool = False) -> AsyncGenerator[Leader | None, None]:
    """Yield the leader, and then each change."""
    alarm, retry = Alarm(), Retry(settings, "holder", persistent=True, reached=reached)
    leader, expires_at = None, 0.0
    last: object = object()
    with settings.store.watch(settings.name, alarm.wake_within):
        while True:
            try:
                holder = await settings.store.holder(settings.name, timeout=timing.request_timeout(settings.ttl))
            except StoreError as error:
                alarm.wake_within(retry.failed(error))
                if clock.now() >= expires_at:
                    leader = None
            else:
                retry.succeeded()
                remaining = settings.ttl if holder is None or holder.remaining is None else holder.remaining
                leader, expires_at = _as_leader(holder), clock.now() + remaining
                alarm.wake_within(remaining + timing.EXPIRY_LAG)
            if leader != last:
                last = leader
                yield leader
            await alarm.sleep(settings.ttl)


async def request_step_down(settings: Settings) -> Leader | None:
    """Record the token of the term that should end, so that no later term is affected."""
    store = record_store(settings.store, "request_step_down()")
    if leader := await read_leader(settings):
        timeout = timing.request_timeout(settings.ttl)
        await update_record(store, _step_down_record(settings), lambda _: str(leader.token), timeout=timeout)
    return leader


async def obey_step_down(settings: Settings, term: LockTerm) -> None:
    """Resign when somebody asks for it. Returns when the term is stopping."""
    if isinstance(settings.store, RecordStore):
        async with asyncio.TaskGroup() as group:
            watcher = group.create_task(_resign_on_request(settings, settings.store, term))
            await term.wait_stopping()
            watcher.cancel()


async def _resign_on_request(settings: Settings, store: RecordStore, term: LockTerm) -> None:
    name, alarm, retry = _step_down_record(settings), Alarm(), Retry(settings, "record", persistent=True, reached=True)
    timeout = timing.request_timeout(settings.ttl)
    with store.watch_record(name, alarm.wake_within):
        while not term.stopping:
            try:
                if await store.read_record(name, timeout=timeout) == str(term.granted.token):
                    term.resign()
                retry.succeeded()
            except StoreError as error:
                alarm.wake_within(retry.failed(error))
            await alarm.sleep(settings.ttl)


def _step_down_record(settings: Settings) -> str:
    return f"step-down:{settings.name}"


def _as_leader(holder: Holder | None) -> Leader | None:
    return None if holder is None else Leader(holder.identity, holder.token, json.loads(holder.metadata or "{}"))
