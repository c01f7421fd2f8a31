"""`Retry`: what to do after a failed request."""

from aioelect._core import timing
from aioelect._core.settings import Settings
from aioelect._util.log import logger
from aioelect.errors import StoreError, StoreRejected
from aioelect.events import Request, RequestFailed


class Retry:
    """Counts and reports the failures of a request that is repeated.

    A refusal is final, unless the caller is `persistent` and has reached the store before. Then its settings were right
    once, and whoever changed the store may change it back.
    """

    def __init__(self, settings: Settings, request: Request, *, persistent: bool = False, reached: bool = False):
        self.error: StoreError | None = None  # of the last request
        self.failures = 0  # in a row
        self._settings = settings
        self._request = request
        self._persistent = persistent
        self._reached = reached

    def succeeded(self) -> None:
        """Note that the store has answered."""
        if self.error:
            logger.info("%s: the store answers again", self._settings.name)
        self.error, self.failures, self._reached = None, 0, True

    def failed(self, error: StoreError) -> float:
        """Report a failure, and return the seconds to pause. Raise the error if it is final."""
        settings = self._settings
        error.name = settings.name
        if isinstance(error, StoreRejected) and not (self._persistent and self._reached):
            raise error
        self.error = error
        self.failures += 1
        settings.emit(RequestFailed(settings.name, settings.kind, self._request, error, self.failures))
        return timing.backoff(settings.ttl, self.failures)
