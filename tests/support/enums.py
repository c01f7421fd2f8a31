"""Strings that are members of a `(str, Enum)`."""

from enum import Enum


def member(value: str) -> str:
    """Return a member that equals `value`, although an f-string shows its name."""

    class Names(str, Enum):  # noqa: UP042 - an f-string shows the value of a StrEnum
        MEMBER = value

    return Names.MEMBER
