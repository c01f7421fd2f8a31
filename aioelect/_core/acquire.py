"""Getting a lock: wait for the tasks of this process, then ask the store until it says yes."""

import asyncio
import math
import secrets
from contextlib import ExitStack

from aioelect._core import timing
from aioelect._core.local_queue import LocalQueue, local_queue
from aioelect._core.permits import any_permit
from aioelect._core.release import release, start_release
from aioelect._core.retry import Retry
from aioelect._core.settings import Settings, TokenSource
from aioelect._core.store import Claim, Granted, Held
from aioelect._core.term import LockTerm
from aioelect._util import clock, validation
from aioelect._util.tasks import Alarm, join
from aioelect.errors import StoreError, StoreUnavailable
from aioelect.events import Acquired


async def acquire(settings: Settings, wait: float | None, retry: Retry | None = None) -> LockTerm:
    """Return a term that renews itself, trying for `wait` seconds. A call that fails or is cancelled is undone."""
    began = clock.now()
    queue = local_queue(settings)
    waiter = await queue.enter(wait)
    acquisition = _Acquisition(settings, queue, waiter, retry or Retry(settings, "acquire"))
    try:
        term = await acquisition.run(math.inf if wait is None else began + wait)
    except GeneratorExit:  # the event loop is gone, so nothing can be awaited
        raise
    except BaseException:
        await acquisition.undo()
        raise
    settings.emit(Acquired(settings.name, settings.kind, term, clock.now() - began, acquisition.failover()))
    return term


class _Acquisition:
    """The tries for one term. They share an owner value, so a try recognizes the lock of one whose reply was lost."""

    def __init__(self, settings: Settings, queue: LocalQueue, waiter: str, retry: Retry) -> None:
        self._settings = settings
        self._queue = queue
        self._retry = retry
        self._store = any_permit(settings.store, settings.permits) if settings.kind == "semaphore" else settings.store
        owner, identity = secrets.token_hex(16), settings.current_identity()
        self._claim = Claim(settings.name, owner, settings.ttl, identity, waiter, settings.metadata)
        self._traces = 0  # requests that may have left a lock, or a place in the queue
        self._holder_expires_at = math.inf

    async def run(self, give_up_at: float) -> LockTerm:
        """Ask until the lock is granted, and begin the term."""
        granted, sent_at = await self._wait_for_grant(give_up_at)
        self._queue.note(Held(self._claim.ttl, self._claim.identity))
        source = self._settings.tokens
        token = granted.token if source is None else await self._fetch_token(source, sent_at)
        if granted.lost and granted.lost.done():  # our token might be higher than that of the next holder
            name = self._claim.name
            raise StoreUnavailable(f"{name!r} was lost while it was being acquired", name=name, reason="late grant")
        return LockTerm(self._settings, self._store, self._queue, self._claim, granted, token, sent_at)

    async def undo(self) -> None:
        """Leave both queues, and release the lock in case a request has won without our hearing of it."""
        again = self._queue.leave(self._claim.waiter, held=False)
        if self._traces:
            releasing = release(self._settings, self._store, self._claim, again=again)
            await join(start_release(self._settings.store, releasing))

    def failover(self) -> float | None:
        """Return the seconds since the previous holder's last renewal, if we saw its lock run out."""
        vacant = clock.now() - self._holder_expires_at
        return vacant + self._claim.ttl if vacant >= 0 else None

    async def _wait_for_grant(self, give_up_at: float) -> tuple[Granted, float]:
        claim, alarm, extended = self._claim, None, False
        with ExitStack() as watching:
            while True:
                sent_at = clock.now()
                try:
                    answer = await self._ask(sent_at, queue=sent_at < give_up_at)
                except StoreError as error:
                    self._queue.note(error)
                    pause = self._retry.failed(error)
                    # An idle connection may have died unnoticed, so even `wait=0` gets a second try.
                    if clock.now() >= give_up_at and (self._retry.failures > 1 or error.reason == "timeout"):
                        raise
                    await asyncio.sleep(min(pause, give_up_at - clock.now()))
                    continue
                self._retry.succeeded()
                if isinstance(answer, Granted):
                    return answer, sent_at

                self._queue.note(answer)
                self._holder_expires_at = clock.now() + answer.remaining if answer.identity else math.inf
                pause = answer.remaining + timing.EXPIRY_LAG
                if answer.abandoned and not extended:
                    give_up_at, extended = max(give_up_at, clock.now() + pause), True
                if sent_at >= give_up_at:
                    raise self._queue.refusal()
                if alarm is None:
                    alarm = Alarm()
                    watching.enter_context(self._store.watch(claim.name, alarm.wake_within, waiter=claim.waiter))
                await alarm.sleep(min(pause, claim.ttl + timing.EXPIRY_LAG, give_up_at - clock.now()))

    async def _ask(self, sent_at: float, *, queue: bool) -> Granted | Held:
        self._traces += 1
        answer = await self._store.acquire(self._claim, queue=queue, timeout=timing.request_timeout(self._claim.ttl))
        if isinstance(answer, Granted):
            self._check_in_time(sent_at)
        elif not queue:
            self._traces -= 1
        return answer

    async def _fetch_token(self, source: TokenSource, sent_at: float) -> int:
        name = self._claim.name
        try:
            async with asyncio.timeout(self._time_left(sent_at)):
                token = await source(name)
        except Exception as error:  # its text may contain a password
            message = f"the token source failed with {type(error).__name__}, so {name!r} was released again"
            raise StoreUnavailable(message, name=name, reason="token source") from error
        self._check_in_time(sent_at)  # a later token might be higher than that of the next holder
        return validation.integer("tokens()", token, minimum=1, maximum=2**63 - 1)

    def _check_in_time(self, sent_at: float) -> None:
        if self._time_left(sent_at) <= 0:
            name, ttl = self._claim.name, self._claim.ttl
            message = f"acquiring {name!r} took {clock.now() - sent_at:.3g} s, too long for ttl={ttl:g}: raise the ttl"
            raise StoreUnavailable(message, name=name, reason="late grant")

    def _time_left(self, sent_at: float) -> float:
        return sent_at + timing.DEADLINE_AT * self._claim.ttl - clock.now()
