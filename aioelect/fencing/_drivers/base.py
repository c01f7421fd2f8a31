"""What the guards need from a driver."""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from aioelect.errors import UsageError

CONNECTION_FAILURE = "08006"


class Link(Protocol):
    """A borrowed connection or session."""

    handle: object  # the driver's own object, for the user's statements

    def dialect(self) -> str:
        """Return "postgresql" or "sqlite"."""
        return "postgresql"

    def transaction(self) -> AbstractAsyncContextManager[object]:
        """Begin a transaction, or raise UsageError if one is open."""

    async def fetch(self, sql: str, parameters: Sequence[object]) -> list[int]:
        """Run a statement, and return its only column."""

    async def prepare(self) -> None:
        """Get ready for the user's block, once the fence is locked."""
        return


Connect = Callable[[], AbstractAsyncContextManager[Link]]
"""Borrows a link. Its statements are committed by the end, unless the connection or session is the user's own."""


class Driver(Protocol):
    """A module in this folder that is named after a library."""

    def connector(self, target: object) -> Connect | None:
        """Return None if the target is not supported."""

    def sqlstate(self, error: BaseException) -> str | None:
        """Return the SQLSTATE of an error. A closed connection counts as `CONNECTION_FAILURE`."""


def already_in_transaction() -> UsageError:
    """Return the error for a connection or session whose earlier work we must neither commit nor discard."""
    message = (
        "a transaction is already open, and its writes would not be guarded: move them into the guard's block, or give "
        "the guard a sessionmaker, an engine or a pool"
    )
    return UsageError(message, reason="transaction")
