"""The library's logger, and the throttling of repeated messages."""

import logging
from weakref import WeakKeyDictionary

from aioelect._util import clock

logger = logging.getLogger("aioelect")

_BURST = 3
_WINDOW = 60.0

# For each source and type of message: when the current throttling window began, and the number of messages since then.
_windows: WeakKeyDictionary[object, dict[object, tuple[float, int]]] = WeakKeyDictionary()


def log_throttled(
    source: object, topic: object, level: int, message: str, *args: object, exc_info: BaseException | None = None
) -> None:
    """Log the first few messages per minute at `level`, and any further messages at DEBUG, without `exc_info`.

    Messages are counted separately for each combination of `source`, such as a store, and `topic`.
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
    if count < _BURST:
        logger.log(level, message, *args, exc_info=exc_info)
    else:
        logger.debug(message, *args)
