"""The watches of names in etcd, which turn events of keys into notices."""

from __future__ import annotations

import asyncio
import json
import secrets
from contextlib import suppress
from dataclasses import dataclass

import aiohttp

from aioelect._claim.loop import spawn
from aioelect._errors import StoreError, StoreUnavailable
from aioelect._stores.channel import ANSWER_LIMIT, Channel, Listener
from aioelect._stores.resources import discard_task
from aioelect.store import Notice, NoticeKind

from .client import Client
from .errors import no_connection
from .steps import KeyValue, delete, key_value, put, watched
from .wire import EtcdLease, Keys, notice_of, reservation_of

_LISTENER_TTL = 30  # seconds: the ttl of the lease that this process's entries in etcd are attached to


@dataclass
class Place:
    """A waiting claim's place in a queue."""

    name: str  # the name that is watched for it
    key: str
    wanted: str  # the start of the keys of the claims that it waits for
    written: bool = False  # `key` is written


class Notices(Listener):
    """The watches of one event loop.

    Every watched name also gets an entry in etcd, from which a release learns whether other processes wait.
    """

    def __init__(self, client: Client, keys: Keys) -> None:
        super().__init__()
        self.id = secrets.token_hex(8)
        self._client = client
        self._keys = keys
        self.waiting: dict[str, Place] = {}  # by claim id
        self._reservation_timers: dict[str, asyncio.TimerHandle] = {}
        self._member = ""
        self._lease = EtcdLease(0, 0)
        self._streams: dict[asyncio.Task[None], list[Channel]] = {}
        self._why: str | None = None
        self._patience = min(self._patience, _LISTENER_TTL / 3)
        client.on_move = self._wake.set

    def abandon(self) -> None:
        """Drop everything without warnings, since the event loop will never run again."""
        for stream in self._streams:
            discard_task(stream)
        super().abandon()

    async def _connect(self) -> None:
        self._why = None
        # After a short interruption the lease still exists, and with it our places in the queues.
        if not (self._lease.id and await self._client.prolong(self._lease, self._loop.time() + ANSWER_LIMIT)):
            self._lease = EtcdLease.named(secrets.token_hex(8), _LISTENER_TTL)
            await self._client.grant(self._lease, self._loop.time() + ANSWER_LIMIT)
        self._member = self._client.member

    def _why_closed(self) -> str | None:
        # A member that hangs just stays silent. Requests notice that, and make the client switch to another member.
        return self._why or (None if self._client.member == self._member else f"{self._member} does not answer")

    async def _ping(self) -> None:
        if not await self._client.prolong(self._lease, self._loop.time() + ANSWER_LIMIT):
            raise StoreUnavailable("the listener's lease has ended", reason="lease")

    async def _disconnect(self) -> None:
        for stream in self._streams:
            stream.cancel()
        self._streams.clear()
        if self._lease.id and (self._closed or not self._channels):
            with suppress(StoreError):  # the lease then ends by itself
                await self._client.revoke(self._lease, self._loop.time() + 0.5)
            self._lease = EtcdLease(0, 0)

    async def aclose(self) -> None:
        """Stop all watches. Watchers get no more notices."""
        await super().aclose()
        await self._disconnect()  # again, since the cancellation may have interrupted it

    async def _update_subscriptions(self, joining: list[Channel], leaving: list[Channel]) -> None:
        await self._ping()
        lists = [put(self._listener_key(channel), "", self._lease.id) for channel in joining]
        lists += [delete(self._listener_key(channel)) for channel in leaving]
        joined = {channel.name.decode() for channel in joining}  # after an interruption: all channels
        places = [place for place in self.waiting.values() if place.name in joined]
        lists += [put(place.key, "", self._lease.id) for place in places]
        for start in range(0, len(lists), 100):  # by default, etcd allows 128 steps in a transaction
            await self._client.transact((), lists[start : start + 100], deadline=self._loop.time() + ANSWER_LIMIT)
        for place in places:
            place.written = True
        if joining:
            confirmed = self._loop.create_future()
            stream = spawn(self._listen(joining, confirmed), "notices of etcd")
            self._streams[stream] = joining
            await asyncio.wait({confirmed, stream}, timeout=ANSWER_LIMIT, return_when=asyncio.FIRST_COMPLETED)
            if not confirmed.done():
                raise StoreUnavailable(self._why or "no answer to a watch", reason="timeout")
            for channel in joining:
                channel.on_answer(self._loop.time(), granted=True)
        for stream, channels in [*self._streams.items()]:
            if not any(channel.asked for channel in channels):
                del self._streams[stream]
                stream.cancel()

    async def _listen(self, channels: list[Channel], confirmed: asyncio.Future[None]) -> None:
        """Read the events of some channels from one stream; cancelled when none of them is watched any more."""
        body = "\n".join(json.dumps(watched(self._keys.watched(c.name.decode()), n)) for n, c in enumerate(channels, 1))
        waiting = len(channels)
        try:
            async with await self._client.watch(body) as stream:
                async for line in stream.content:
                    said = json.loads(line).get("result", {})
                    if said.get("canceled") or not said:
                        self._why = f"a watch has ended: {line.decode()}"
                        break
                    waiting -= said.get("created", False)
                    if not waiting and not confirmed.done():
                        confirmed.set_result(None)
                    channel = channels[int(said["watch_id"]) - 1]
                    for event in said.get("events", ()):
                        before = key_value(event["prev_kv"]) if "prev_kv" in event else None
                        self._on_event(channel.name, event.get("type", "PUT"), key_value(event["kv"]), before)
                else:
                    self._why = "the member has ended a watch"
        except (aiohttp.ClientError, OSError, ValueError) as error:
            self._why = str(no_connection(error))
        except StoreError as error:
            self._why = str(error)
        self._wake.set()

    def _on_event(self, name: bytes, kind: str, now: KeyValue, before: KeyValue | None) -> None:
        if later := self._reservation_timers.pop(now.key, None):
            later.cancel()
        waiter, moment = reservation_of(now)
        if waiter in self.waiting:
            self.waiting[waiter].written = False
        elif moment > 0:  # for another process: if it doesn't come, ours may try
            self._reservation_timers[now.key] = self._loop.call_later(
                moment, self._deliver, name, Notice(NoticeKind.OTHER)
            )
            return
        if (notice := notice_of(kind, now, before)) is not None:
            self._deliver(name, notice)

    async def line_up(self, place: Place, limit: float) -> None:
        """Write a claim's place in a queue, unless it is there already."""
        if not place.written and self.listening(place.name.encode()):  # else `_update_subscriptions` does
            await self._client.transact((), [put(place.key, "", self._lease.id)], deadline=self._loop.time() + limit)
            place.written = True

    def _listener_key(self, channel: Channel) -> str:
        return self._keys.unwatched("listeners", channel.name.decode(), self.id)
