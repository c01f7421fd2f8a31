"""`Retry`: what to do after a failed request."""

import logging
import math

from aioelect._core import timing
from aioelect._core.event_log import log_throttled
from aioelect._core.settings import Settings
from aioelect._util import clock
from aioelect.errors import StoreError, StoreRejected
from aioelect.events import Request, RequestFailed


class Retry:
    """Counts and reports the failures of a request that is repeated.

    `StoreRejected` is final, unless the caller is `persistent` and has `reached` the store before. Its settings were
    correct once, so whoever changed the store may change it back.
    """

    __slots__ = ("_persistent", "_reached", "_request", "_settings", "error", "failing_since", "failures")

    def __init__(self, settings: Settings, request: Request, *, persistent: bool = False, reached: bool = False):
        self.error: StoreError | None = None  # of the last request
        self.failures = 0  # in a row
        self.failing_since = math.inf
        self._settings = settings
        self._request = request
        self._persistent = persistent
        self._reached = reached

    def succeeded(self) -> None:
        """Note that the store has answered."""
        if self.error:
            settings = self._settings
            log_throttled(settings.traffic, "recovered", logging.INFO, "%s: the store answers again", settings.name)
        self.error, self.failures, self.failing_since, self._reached = None, 0, math.inf, True

    def failed(self, error: StoreError) -> float:
        """Report a failure, and return the seconds to pause. Raise the error if it is final."""
        settings = self._settings
        error.name = settings.name
        if isinstance(error, StoreRejected) and not (self._persistent and self._reached):
            raise error
        self.error = error
        self.failures += 1
        self.failing_since = min(self.failing_since, clock.now())
        settings.emit(RequestFailed(settings.name, settings.kind, self._request, error, self.failures))
        return timing.backoff(settings.ttl, self.failures)
