"""`Settings`: the checked arguments of a lock, and where its events go."""

import os
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from aioelect._core.event_log import log_event
from aioelect._core.store import Store
from aioelect._util.log import logger
from aioelect.events import Event, Kind, Listener

TokenSource = Callable[[str], Awaitable[int]]


@dataclass(slots=True)
class Settings:
    """All that the core knows about a lock. Durations are seconds."""

    store: Store
    name: str
    kind: Kind
    ttl: float
    identity: str | None = None
    listeners: tuple[Listener, ...] = ()
    tokens: TokenSource | None = None
    min_hold: float = 0.0
    shutdown_timeout: float = 0.0
    metadata: str | None = None
    permits: int = 1

    def current_identity(self) -> str:
        """Return the identity. The default is made anew each time, since the process may have forked."""
        return self.identity or f"{socket.gethostname()}:{os.getpid()}"

    def emit(self, event: Event) -> None:
        """Log an event, and pass it to the listeners."""
        for listener in (log_event, *self.listeners):
            try:
                listener(event)
            except Exception:
                logger.exception("%s: the listener %r raised", self.name, listener)
