"""Removes all sources of nondeterminism. The changes are permanent, so each run needs its own process.

The order of sets of strings is fixed separately, by PYTHONHASHSEED.
"""

import asyncio
import gc
import itertools
import os
import random
import secrets
import sys
from typing import Any

_counter = itertools.count()
_serial_numbers: dict[int, int] = {}  # by the address of the object


def make_deterministic(seed: int) -> None:
    random.seed(f"jitter {seed}")
    secrets.token_bytes = random.Random(f"secrets {seed}").randbytes  # type: ignore[assignment]
    os.getpid = lambda: 1
    gc.disable()  # the cycle collector would run finalizers at arbitrary moments

    # A set of ordinary objects, such as the tasks of a task group, is ordered by their memory addresses.
    class Task(asyncio.Task[Any]):
        """A subclass, because the built-in class can't be changed."""

    asyncio.Task = asyncio.tasks.Task = Task  # type: ignore[misc]
    for kind in Task, *_classes_of_aioelect():
        _hash_by_age(kind)


def _classes_of_aioelect() -> list[type]:
    """Return the classes whose objects are hashed by their address."""
    return [
        value
        for name, module in sys.modules.items()
        if name.startswith("aioelect.")
        for value in vars(module).values()
        if isinstance(value, type) and value.__module__ == name
        if not any("__hash__" in vars(base) or "__new__" in vars(base) for base in value.__mro__[:-1])
    ]


def _hash_by_age(kind: Any) -> None:
    allocate = kind.__new__

    def new(cls: type, *args: object, **options: object) -> object:
        instance = allocate(cls)
        _serial_numbers[id(instance)] = next(_counter)
        return instance

    kind.__new__ = new
    kind.__hash__ = lambda self: _serial_numbers.get(id(self), 0)
