"""Subscriptions to the notices of names: one channel per name, its watchers, and the connection for all channels.

A notice is only a hint. So a lost or refused subscription never raises an error in a task that waits for a lock. Its
watcher is just not `live`. If the watcher may have missed a notice, it gets one of kind OTHER once the subscription is
confirmed again, so that the task asks the store. Each store implements the connection in its own way.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable

from aioelect._errors import StoreError
from aioelect._stores.resources import discard_task
from aioelect.store import Notice, NoticeKind

_log = logging.getLogger("aioelect")

ANSWER_LIMIT = 5.0
"""Seconds that a server has to confirm a subscription."""

_DENIED = 60.0  # seconds until a denied subscription is requested again
_BACKOFF = (0.05, 5.0)  # first and longest pause between attempts to connect, seconds
_LINGER = 5.0  # seconds that a channel stays subscribed without a watcher, for the next one
_IDLE = 25.0  # seconds that the connection stays open without a channel
_PING = 120.0  # seconds of silence until a ping; with more pings, waiting would cost more than 1.25 commands per ttl
_PROOF = 5.0  # seconds until a new connection counts as working: each one may be cut as soon as it subscribes


class Subscription:
    """One watcher of a channel. Implements `aioelect.store.Watch`."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._news: Notice | None = None
        self._gap = False  # a notice may have been missed: say so once the channel is live
        self._closed = False
        self._waiter: asyncio.Future[None] | None = None
        self.listener: Callable[[], None] | None = None  # called by `wake`

    @property
    def live(self) -> bool:
        """True while the subscription is confirmed."""
        return self._channel.live and not self.detached

    async def ready(self, limit: float) -> bool:
        """Wait at most `limit` seconds for the confirmation; return True if the subscription is live."""
        await self._until(lambda: self.settled, limit)
        self._gap = self._gap or not self.live
        return self.live

    async def next(self, limit: float | None) -> Notice | None:
        """Return the newest notice since the last call; wait for one at most `limit` seconds.

        Without a live subscription this waits just as long, since callers use it to sleep.
        """
        self._gap = self._gap or not self.live
        await self._until(lambda: self._news is not None or self._closed or (limit is None and self.detached), limit)
        return self.take()

    def take(self) -> Notice | None:
        """Return the newest notice since the last call, or None."""
        news, self._news = self._news, None
        return news

    def close(self) -> None:
        """Stop listening."""
        self._closed = True
        self._channel.leave(self)
        self.wake()

    @property
    def settled(self) -> bool:
        """True if it makes no sense to wait for a confirmation: the subscription is live, denied or closed."""
        return self.live or self._channel.denied or self.detached

    @property
    def detached(self) -> bool:
        """True if no more notices will come, since the subscription is closed."""
        return self not in self._channel.watchers

    def deliver(self, notice: Notice) -> None:
        """Deliver a notice. It replaces one that was not fetched."""
        self._news = notice
        self.wake()

    def on_confirmed(self) -> None:
        """Note that the subscription is live, and deliver a notice if one may have been missed."""
        if self._gap:
            self._gap = False
            self._news = Notice(NoticeKind.OTHER)
        self.wake()

    def on_lost(self) -> None:
        """Note that the subscription is not live any more, so that notices may be missed."""
        self._gap = True

    def wake(self) -> None:
        """Make the waiting task check again, and call `listener`."""
        if self._waiter is not None and not self._waiter.done() and not self._loop.is_closed():
            self._waiter.set_result(None)
        if self.listener is not None:
            self.listener()

    async def _until(self, true: Callable[[], bool], limit: float | None) -> None:
        deadline = None if limit is None else self._loop.time() + limit
        while not true():
            left = None if deadline is None else deadline - self._loop.time()
            if left is not None and left <= 0:
                return
            if self._waiter is None or self._waiter.done():
                self._waiter = self._loop.create_future()
            await asyncio.wait([self._waiter], timeout=left)


class Channel:
    """A channel: its watchers, and the state of the subscription on the server."""

    def __init__(self, name: bytes, unwatched: Callable[[Channel], object]) -> None:
        self.name = name
        self.watchers: set[Subscription] = set()
        self.asked = False
        self.live = False
        self.denied = False
        self.due = 0.0  # if denied: when to ask again; without watchers: when to unsubscribe
        self._unwatched = unwatched

    def leave(self, watcher: Subscription) -> None:
        """Remove a watcher."""
        if watcher in self.watchers:
            self.watchers.remove(watcher)
            if not self.watchers:
                self._unwatched(self)

    def on_answer(self, now: float, *, granted: bool) -> None:
        """Note whether the server has granted the subscription, and wake the watchers."""
        self.live, self.denied = granted, not granted
        self.due = now + _DENIED
        for watcher in tuple(self.watchers):
            watcher.on_confirmed() if self.live else watcher.wake()

    def on_lost(self) -> None:
        """Note that the subscription is lost."""
        if self.live:  # before the first confirmation, nothing can be missed
            for watcher in tuple(self.watchers):
                watcher.on_lost()
        self.asked = self.live = False


class Listener:
    """The connection for the subscriptions to one server, in one event loop. It is open while channels are watched.

    Each store has a subclass with the methods that connect, subscribe and ping.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._channels: dict[bytes, Channel] = {}
        self._wake = asyncio.Event()
        self._runner: asyncio.Task[None] | None = None
        self._closed = False
        self._failures = 0  # in a row
        self._proof: asyncio.TimerHandle | None = None
        self._patience = _PING  # seconds of silence until a ping

    async def _connect(self) -> None:
        """Open the connection, or raise a StoreError."""
        raise NotImplementedError

    def _why_closed(self) -> str | None:
        """Return why the connection is gone, or None if it is open."""
        raise NotImplementedError

    async def _update_subscriptions(self, joining: list[Channel], leaving: list[Channel]) -> None:
        """Subscribe to some channels and unsubscribe from others, or raise a StoreError."""
        raise NotImplementedError

    async def _ping(self) -> None:
        """Check that the connection works, or raise a StoreError."""
        raise NotImplementedError

    async def _disconnect(self) -> None:
        """Close the connection, if there is one."""
        raise NotImplementedError

    def watch(self, channel: bytes) -> Subscription:
        """Watch a channel. The server is asked for the subscription in the background."""
        if (known := self._channels.get(channel)) is None:
            known = self._channels[channel] = Channel(channel, self._on_unwatched)
        watcher = Subscription(known)
        if not self._closed:
            known.watchers.add(watcher)
            self._wake.set()
            if self._runner is None or self._runner.done():
                self._runner = self._loop.create_task(self._run(), name="aioelect-notices")
        return watcher

    def listening(self, channel: bytes) -> bool:
        """Return True if we are subscribed to the channel, so that the server counts us as a receiver."""
        known = self._channels.get(channel)
        return known is not None and known.live

    async def aclose(self) -> None:
        """Close the connection. Watchers get no more notices."""
        self._closed = True
        for channel in tuple(self._channels.values()):
            for watcher in tuple(channel.watchers):
                channel.leave(watcher)
                watcher.wake()
        if self._runner is not None:
            self._runner.cancel()
            await asyncio.wait([self._runner])

    def abandon(self) -> None:
        """Drop everything without any warnings, since the event loop will never run again."""
        if self._runner is not None:
            discard_task(self._runner)

    def _deliver(self, channel: bytes, notice: Notice) -> None:
        if known := self._channels.get(channel):
            for watcher in tuple(known.watchers):
                watcher.deliver(notice)

    def _on_unwatched(self, channel: Channel) -> None:
        if not self._loop.is_closed():
            channel.due = self._loop.time() + _LINGER
            self._wake.set()

    async def _run(self) -> None:
        while self._channels:
            try:
                await self._connect()
                await self._serve()
                if not self._channels:
                    continue  # a watch may begin while the connection is closed below
                why = self._why_closed() or "no answer"
            except StoreError as error:
                why = self._why_closed() or str(error)
            finally:
                if self._proof is not None:
                    self._proof.cancel()
                    self._proof = None
                for channel in self._channels.values():
                    channel.on_lost()
                await self._disconnect()
            await asyncio.sleep(self._back_off(why))
            for channel in self._unwatched_channels(self._loop.time()):
                del self._channels[channel.name]

    async def _serve(self) -> None:
        silent_until = self._loop.time() + self._patience
        idle_until = self._loop.time() + _IDLE
        while self._why_closed() is None:
            now = self._loop.time()
            joining = [
                c for c in self._channels.values() if c.watchers and (not c.asked or (c.denied and now >= c.due))
            ]
            leaving = self._unwatched_channels(now)
            if joining or leaving:
                for channel in joining:
                    channel.asked = True
                for channel in leaving:
                    channel.asked = channel.live = False
                await self._update_subscriptions(joining, leaving)
                for channel in leaving:
                    if not channel.watchers:
                        del self._channels[channel.name]
                if self._failures and self._proof is None:
                    self._proof = self._loop.call_later(_PROOF, self._succeeded)
                silent_until, idle_until = now + self._patience, now + _IDLE
            elif now >= silent_until:
                await self._ping()
                silent_until = now + self._patience
            elif not self._channels and now >= idle_until:
                return
            else:
                due = [c.due for c in self._channels.values() if c.denied or not c.watchers]
                await self._pause(min([silent_until, *due, *([] if self._channels else [idle_until])]) - now)

    def _unwatched_channels(self, now: float) -> list[Channel]:
        return [c for c in self._channels.values() if not c.watchers and now >= c.due]

    async def _pause(self, limit: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, limit)):
                await self._wake.wait()
        self._wake.clear()

    def _back_off(self, why: str) -> float:
        """Count a failed connection, and return how long to wait before the next attempt."""
        self._failures += 1
        if self._failures == 2:  # a single lost connection is no outage
            _log.warning("notices do not arrive, names are polled meanwhile: %s", why)
        first, longest = _BACKOFF
        return random.uniform(0.5, 1.0) * min(longest, first * 2.0 ** min(self._failures, 16))

    def _succeeded(self) -> None:
        if self._failures >= 2:
            _log.warning("notices arrive again")
        self._failures, self._proof = 0, None
