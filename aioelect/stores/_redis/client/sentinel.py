"""Routes requests to a master that is discovered through Sentinel."""

from collections.abc import Sequence

from aioelect._util import clock
from aioelect.stores._redis.client.connector import Address, Connector
from aioelect.stores._redis.client.epochs import ASK_INTERVAL, Sentinels, Service
from aioelect.stores._redis.client.lookup import Lookup
from aioelect.stores._redis.client.router import Router
from aioelect.stores._redis.client.transport import Command
from aioelect.stores._redis.errors import Failure

# If a master is already known, requests wait for a lookup only until it has been running for this many seconds.
_LOOKUP_WAIT = 1.0
_CHECK_INTERVAL = 0.25  # how often the master is looked up while requests are waiting for it


class SentinelRouter(Router):
    """Looks up the master before each request and while requests are waiting, but at most ten times per second.

    Looking up the master only after an error would not be enough, because the old master keeps granting and renewing
    locks for several seconds after a failover. If it has stalled, it also grants the waiting requests when it resumes.
    """

    def __init__(self, connector: Connector, service: Service) -> None:
        super().__init__(connector)
        self._service = service
        self._sentinels = Sentinels(service)
        self._master = service.last_master
        self._lookup = Lookup(self._find_master, fresh_for=ASK_INTERVAL)

    async def execute(self, key: str, commands: Sequence[Command], timeout: float) -> list[object]:
        """Send commands to the master."""
        deadline = clock.now() + timeout
        # If a master is already known, the lookup may use only a third of the timeout. The commands always get the
        # other two thirds, even if a blocked event loop has made the lookup take longer.
        minimum = 0.0 if self._master is None else timeout * 2 / 3
        (master,) = await self.masters(timeout)
        self._check_while_waiting(self._lookup.start, _CHECK_INTERVAL)
        return await self.pipeline(master).send(commands, max(deadline - clock.now(), minimum))

    async def masters(self, timeout: float) -> Sequence[Address]:
        """Return the master's address. While the sentinels are slow or down, return the last known address."""
        self._lookup.start()
        if self._master is not None:
            timeout = min(timeout / 3, self._lookup.started_at + _LOOKUP_WAIT - clock.now())
        if timeout > 0:
            await self._lookup.wait(timeout)
        if self._master is None:
            raise (self._lookup.failure or Failure("timeout", "no sentinel has responded")).error()
        self._follow_sentinels()  # the lookup may have news, although it is still waiting for a slow sentinel
        return [self._master]

    async def aclose(self) -> None:
        """Close all connections. The router can't be used afterwards."""
        await super().aclose()
        await self._lookup.aclose()
        await self._sentinels.aclose()

    async def _find_master(self) -> None:
        await self._sentinels.refresh()
        self._follow_sentinels()

    def _follow_sentinels(self) -> None:
        master = self._sentinels.master(self._master)
        if master is None or master == self._master:
            return
        if self._master is not None:
            self.pipeline(self._master).close()  # pending replies from the old master must not be trusted
        self._master = self._service.last_master = master
        self._keep_subscription_on([master])
