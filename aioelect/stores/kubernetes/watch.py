"""One watch on the namespace serves all who wait in an event loop."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager

from aioelect._core.store import Hint
from aioelect._util.log import logger
from aioelect._util.tasks import spawn
from aioelect.errors import StoreError, StoreRejected
from aioelect.stores.kubernetes.api import Api
from aioelect.stores.kubernetes.expiry import Expiry
from aioelect.stores.kubernetes.lease import Lease

_POLL = 2.0  # as client-go does
_REOPEN = 60.0  # a watch has no heartbeat, so a dead connection looks like a quiet one


class Watch:
    """Gives a hint when a Lease changes hands or a record is written. Renewals go only to `Expiry`."""

    def __init__(self, api: Api, expiry: Expiry) -> None:
        self._api = api
        self._expiry = expiry
        self._hints: dict[str, list[Hint]] = {}
        self._states: dict[str, object] = {}
        self._task = spawn(self._run())

    @contextmanager
    def subscribe(self, name: str, hint: Hint) -> Iterator[None]:
        """Give hints about one Lease during a `with` block."""
        hints = self._hints.setdefault(name, [])
        hints.append(hint)
        hint(0)
        try:
            yield
        finally:
            hints.remove(hint)
            if not hints:
                del self._hints[name]

    async def aclose(self) -> None:
        """Stop watching."""
        self._task.cancel()
        await asyncio.wait({self._task})

    async def _run(self) -> None:
        warned = False
        while True:
            # Always start from the present. After "410 Gone", even a Lease's current version may be too old.
            self._states.clear()
            try:
                async with asyncio.timeout(_REOPEN):
                    await self._api.follow(self._on_change)
            except TimeoutError:
                continue
            except StoreError as error:
                if isinstance(error, StoreRejected) and not warned:
                    logger.warning("%s; polling instead", error)
                    warned = True
            await asyncio.sleep(random.uniform(0.5, 1) * _POLL)
            for name in list(self._hints):
                self._notify(name)

    def _on_change(self, lease: Lease) -> None:
        self._expiry.observe(lease)
        state = lease.holder, lease.duration, lease.record
        if self._states.get(lease.name) != state:
            self._states[lease.name] = state
            self._notify(lease.name)

    def _notify(self, name: str) -> None:
        for hint in self._hints.get(name, ()):
            hint(0)
