"""Semaphores on any store. Each permit is a separate lock, and acquiring the semaphore acquires any free one."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from aioelect._core.names import permit_name
from aioelect._core.protocols import Claim, Granted, Held, Hint, Locking, PermitStore, Store, lineage
from aioelect._util import clock


def any_permit(store: Store, permits: int) -> Locking:
    """Return an object that acquires any free permit of a semaphore, and then renews and releases that permit.

    The object remembers which permit was granted, so each acquisition needs its own.
    """
    return store.any_permit(permits) if isinstance(store, PermitStore) else _EachPermit(store, permits)


class _EachPermit:
    """Tries the permits one by one, and waits in the queue of each."""

    def __init__(self, store: Store, permits: int) -> None:
        self._store = store
        self._retry_at = [0.0] * permits
        self._queued: set[int] = set()
        self._tried = 0  # the permit that we hold, or may hold, is the one that was tried last

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        abandoned: list[float] = []
        for _ in self._retry_at:
            permit = self._permit(claim)
            if self._retry_at[permit] <= clock.now():
                retry_at = self._retry_at[permit]
                answer = await self._store.acquire(_for_permit(claim, permit), queue=queue, timeout=timeout)
                if isinstance(answer, Granted):
                    await self._leave_other_queues(claim, timeout)
                    return answer._replace(permit=permit)
                if queue:
                    self._queued.add(permit)
                if answer.abandoned:
                    abandoned.append(answer.remaining)
                # If the value has changed, a notification arrived during the request, so the permit may be free by now.
                elif self._retry_at[permit] == retry_at:
                    self._retry_at[permit] = clock.now() + min(answer.remaining, claim.ttl)
            self._tried += 1
        if abandoned:
            return Held(min(abandoned), abandoned=True)
        return Held(max(0.0, min(self._retry_at) - clock.now()))

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        return await self._store.renew(_for_permit(claim, self._permit(claim)), timeout=timeout)

    async def release(self, claim: Claim, *, keep_place: bool = False, hold_for: float = 0.0, timeout: float) -> bool:
        releasing = self._store.release(
            _for_permit(claim, self._permit(claim)), keep_place=keep_place, hold_for=hold_for, timeout=timeout
        )
        held, _ = await asyncio.gather(releasing, self._leave_other_queues(claim, timeout))
        return held

    @contextmanager
    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> Iterator[None]:
        def on_hint(permit: int, seconds: float) -> None:
            self._retry_at[permit] = clock.now()
            hint(seconds)

        with ExitStack() as stack:
            for permit in range(len(self._retry_at)):
                stack.enter_context(
                    self._store.watch(permit_name(name, permit), partial(on_hint, permit), waiter=waiter)
                )
            yield

    def _permit(self, claim: Claim) -> int:
        # Waiters start at different permits, so that they rarely compete for the same one.
        return (int(lineage(claim.waiter), 16) + self._tried) % len(self._retry_at)

    async def _leave_other_queues(self, claim: Claim, timeout: float) -> None:
        others = [_for_permit(claim, permit) for permit in self._queued - {self._permit(claim)}]
        # Errors are ignored. A leftover queue entry only delays the next waiter, because the store reserves the permit
        # for us for a short time.
        await asyncio.gather(*(self._store.release(other, timeout=timeout) for other in others), return_exceptions=True)
        self._queued.clear()


def _for_permit(claim: Claim, permit: int) -> Claim:
    return claim._replace(name=permit_name(claim.name, permit))
