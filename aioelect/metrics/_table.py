"""`Table`: the limit on the number of label values, which keeps the number of time series bounded."""

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from aioelect._util.log import logger

K = TypeVar("K")
S = TypeVar("S")

OTHER = "_other"
_MAX_KEYS = 500


class Table(Generic[K, S]):
    """Creates the time series of each key on first use. The keys beyond the limit share one set of series.

    Args:
        what: what the keys are, in the plural, for the warning that the limit has been reached.
        create: returns the series of a key.
        create_shared: returns the series that the keys beyond the limit share.
    """

    def __init__(self, what: str, create: Callable[[K], S], create_shared: Callable[[], S]) -> None:
        self._what = what
        self._create = create
        self._create_shared = create_shared
        self._series: dict[K, S] = {}
        self._shared: S | None = None
        self._mutex = threading.Lock()  # event loops in several threads may share a table

    def __getitem__(self, key: K) -> S:
        return self._series.get(key) or self._shared or self._add(key)

    def _add(self, key: K) -> S:
        with self._mutex:
            if series := self._series.get(key) or self._shared:
                return series
            if len(self._series) < _MAX_KEYS:
                self._series[key] = self._create(key)
                return self._series[key]
            self._shared = self._create_shared()
        message = 'there are more than %d %s: further ones share the label "%s", and have no metrics of their own'
        logger.warning(message, _MAX_KEYS, self._what, OTHER)
        return self._shared
