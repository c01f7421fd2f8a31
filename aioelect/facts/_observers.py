"""Sends facts to the observers: the log, and the metrics or the user's own observers.

An observer that raises can't make a renewal fail: the error is logged, and the observer is not called again.
"""

from __future__ import annotations

import contextlib
import importlib
import logging
import weakref
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aioelect import facts
from aioelect._errors import ConfigurationError
from aioelect.facts._log import log

if TYPE_CHECKING:
    from aioelect.metrics import Series

_logger = logging.getLogger("aioelect")


class Observers:
    """Calls all observers with each fact, and drops one that raises."""

    def __init__(self, extra: Iterable[facts.Observer] | None) -> None:
        others = _default_metrics() if extra is None else _checked(extra)
        self._listeners = (log, *others)
        self._plain = not others or (len(others) == 1 and hasattr(others[0], "series"))

    def add(self, listener: facts.Observer) -> None:
        """Add an observer of aioelect itself, besides those of the user."""
        self._listeners, self._plain = (*self._listeners, listener), False

    def series(self, name: str) -> Series | None:
        """Return the metrics that a lock can update directly, which is faster than sending facts.

        None if there are no metrics, or if an observer needs the facts.
        """
        counting = self._listeners[-1]
        series: Series | None = counting.series(name) if self._plain and hasattr(counting, "series") else None
        self._plain = self._plain and (series is not None or counting is log)
        return series

    @property
    def wants_facts(self) -> bool:
        """True if an observer, or the log at level INFO, needs the facts of ordinary events."""
        return not self._plain or _logger.isEnabledFor(logging.INFO)

    def __call__(self, fact: facts.Fact) -> None:
        """Call every observer with a fact."""
        for listener in self._listeners:
            try:
                listener(fact)
            except (KeyboardInterrupt, SystemExit):
                raise
            except BaseException:
                message = "observer %r raised"
                if listener is not log:
                    message += " and is not called again"
                    self._listeners = tuple(other for other in self._listeners if other is not listener)
                with contextlib.suppress(Exception):  # a log handler that raises would do so again
                    _logger.exception(message, listener)


_recent: deque[tuple[int, str, weakref.ref[Observers]]] = deque(maxlen=1024)


def remember_token(token: int, name: str, observers: Observers) -> None:
    """Remember the observers of a token that the user reads, perhaps to write with it.

    If the write is refused, `report_refused_write` finds the observers by the token: the guard knows nothing else.
    """
    if not _recent or _recent[-1][0] != token:
        _recent.append((token, name, weakref.ref(observers)))


def report_refused_write(resource: str, token: int, newest: int) -> None:
    """Tell the observers of a token's lock that a write was refused, if this process has used the token."""
    for known, name, observers in reversed(_recent.copy()):  # a copy, since other threads may append
        if known == token:
            if (tell := observers()) is not None:
                tell(facts.WriteRefused(name, resource, token, newest))
            return


def _checked(observers: object) -> list[facts.Observer]:
    if not isinstance(observers, Iterable) or not all(map(callable, found := list(observers))):
        raise ConfigurationError("observers: expected a list of callables that take one fact each", reason="observers")
    return found


def _default_metrics() -> list[facts.Observer]:
    # Imported late, since prometheus_client takes time to import, and by name, since metrics is in a higher layer.
    try:
        return [importlib.import_module("aioelect.metrics").default()]
    except ConfigurationError as error:  # the user didn't ask for metrics, so go on without
        _logger.warning("aioelect has no metrics: %s", error)
        return []
