"""Keep the requests about one claim in order, and finish them even if the caller is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import TypeVar
from weakref import WeakValueDictionary

from aioelect._claim.loop import spawn_silent
from aioelect._claim.timing import RELEASE_LIMIT
from aioelect._errors import StoreError
from aioelect._stores.failure import timed_out

T = TypeVar("T")


class RequestOrder:
    """The requests in progress, in one event loop."""

    def __init__(self) -> None:
        self._last: WeakValueDictionary[str, asyncio.Task[object]] = WeakValueDictionary()  # by owner value

    async def run(
        self,
        name: str,
        owner: str,
        limit: float,
        ask: Callable[[float], Coroutine[object, object, T]],
        *,
        releases: bool = False,
    ) -> T:
        """Await `ask(deadline)` after the earlier requests about this claim: a release must not overtake its acquire.

        If they take longer than `limit`, the call fails. Then only a release is still sent, once they are over: they
        may include an acquisition that nobody wants any more. If the caller is cancelled, the request still goes on.
        """
        loop = asyncio.get_running_loop()
        deadline, before = loop.time() + limit, self._last.get(owner)

        async def turn() -> T:
            if before is not None:
                await asyncio.wait({before})  # it has a limit of its own
            late = loop.time() >= deadline
            if late and not releases:
                raise timed_out(limit).error()
            return await ask(loop.time() + RELEASE_LIMIT if late else deadline)

        try:
            if limit <= 0:
                raise timed_out(limit).error()
            self._last[owner] = call = spawn_silent(turn(), "call")
            if before is not None and not (await asyncio.wait({before}, timeout=limit))[0]:
                raise timed_out(limit).error()
            return await asyncio.shield(call)
        except StoreError as error:
            error.name = name
            raise

    async def settled(self, limit: float) -> None:
        """Wait for the requests in progress, at most `limit` seconds."""
        if going := set(self._last.values()):
            await asyncio.wait(going, timeout=limit)
