"""The library's logger, and the throttling of repeated messages."""

import logging
import sys
import traceback
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from aioelect._util import clock


class _SafeLogger(logging.LoggerAdapter[logging.Logger]):
    """A logger that doesn't raise if the application's filter or handler does, or an argument's `__str__`.

    We log in the middle of recoveries, where an exception could leave a lock renewed for work that has ended.
    """

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Log a message. If that fails, print it to stderr."""
        if not self.logger.isEnabledFor(level):
            return
        text = str(msg)
        try:
            # A handler whose formatter fails prints the arguments' reprs, and that of an exception may hold a secret.
            args = tuple(str(arg) if isinstance(arg, BaseException) else arg for arg in args)
            text %= args
            self.logger.log(level, msg, *args, stacklevel=2, **kwargs)
        except Exception as failure:  # noqa: BLE001 - printed
            _print_unlogged(text, kwargs.get("exc_info"), failure)


def _print_unlogged(text: str, exc_info: object, failure: Exception) -> None:
    with suppress(Exception):  # stderr may be closed
        sys.stderr.write(f"aioelect could not log this message: {text}\n")
        if isinstance(exc_info, BaseException):  # if it is True, the exception is printed as the failure's context
            traceback.print_exception(exc_info)
        sys.stderr.write("Logging it raised this exception:\n")
        traceback.print_exception(failure)


logger = _SafeLogger(logging.getLogger("aioelect"))

_BURST = 3
_WINDOW = 60.0

# For each source and type of message: when the current throttling window began, and the number of messages since then.
_windows: WeakKeyDictionary[object, dict[object, tuple[float, int]]] = WeakKeyDictionary()


def log_throttled(
    source: object, topic: object, level: int, message: str, *args: object, traceback_of: BaseException | None = None
) -> None:
    """Log the first few messages per minute at `level`, and any further messages at DEBUG, without a traceback.

    Messages are counted separately for each combination of `source`, such as a store, and `topic`.

    The traceback becomes part of the message. If it were passed as `exc_info`, a renderer such as rich could block the
    event loop for seconds with each one, until the locks expire.
    """
    windows = _windows.setdefault(source, {})
    now = clock.now()
    began, count = windows.get(topic, (now, 0))
    if now - began >= _WINDOW:
        began = now
        count = 0
    windows[topic] = began, count + 1
    if count == _BURST - 1:
        message += " (similar messages are logged at DEBUG level for up to a minute)"
    if count >= _BURST:
        logger.debug(message, *args)
        return
    if traceback_of is not None:
        with suppress(Exception):  # the exception's own `__getattr__` may raise
            args = *args, "".join(traceback.format_exception(traceback_of)).rstrip()
            message += "\n%s"
    logger.log(level, message, *args)
