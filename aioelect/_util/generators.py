"""Finds the generator in which a `with` statement is written. No other module inspects the stack."""

import inspect
from types import FrameType

# Subclasses, wrappers and exit stacks enter or exit a block on behalf of their caller.
_FORWARDERS = frozenset(
    {
        "__enter__",
        "__exit__",
        "__aenter__",
        "__aexit__",
        "__await__",
        "enter_context",
        "enter_async_context",
        "close",
        "aclose",
    }
)


def calling_generator() -> FrameType | None:
    """Return the frame of the generator that is entering or exiting a block, or None if the caller is no generator.

    Call this directly from `__enter__`, `__exit__` or their async forms. Python doesn't tell `__exit__` which block is
    ending, and any task or thread may resume or close a generator, so only the frame connects its exit to its entry.
    The frame serves only as an identity, and doesn't keep the generator alive.
    """
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame and frame.f_code.co_name in _FORWARDERS:
        frame = frame.f_back
    return frame if frame and frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR) else None
