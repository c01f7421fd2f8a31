"""The switches of the Python mutants. This module is copied next to the instrumented package, which imports it.

The switches are in a memory-mapped file, so they also work in the processes that a test starts or kills. Each has two
bytes: whether its mutant is on, and whether that mutant would have made a difference since the byte was cleared.
"""

import mmap
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

with Path(__file__).with_name("switches").open("r+b") as file:
    _memory = mmap.mmap(file.fileno(), 0)


def is_on(number: int) -> bool:
    """Note that a mutant has been reached, and return whether it is on."""
    _memory[2 * number + 1] = 1
    return bool(_memory[2 * number])


def pick(number: int, original: T, changed: T) -> T:
    """Return `changed` if the mutant is on."""
    return changed if is_on(number) else original


def force(number: int, value: object, truth: bool) -> object:
    """Return `truth` if the mutant is on. A value that already has this truth doesn't count as reaching the mutant."""
    return truth if bool(value) != truth and is_on(number) else value


def compare(number: int, comparison: Callable[[T, T], bool], left: T, right: T) -> bool:
    """Compare two values. If the mutant is on, `<` and `<=` are exchanged, and so are `>` and `>=`."""
    return comparison(left, right) != (left == right and is_on(number))


def keep_operand(number: int, extreme: Callable[..., object], index: int) -> Callable[..., object]:
    """Wrap `min` or `max`. If the mutant is on, the result is the operand with this index."""

    def wrapper(*args: Any, **options: object) -> object:
        operands = args if len(args) > 1 else tuple(args[0])
        result = extreme(operands, **options)
        return operands[index] if operands and operands[index] != result and is_on(number) else result

    return wrapper
