"""What the lease algorithm stores, and what it needs from a server."""

from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal, NamedTuple, Protocol

Kind = Literal["lock", "record"]


class Lease(NamedTuple):
    """The value of a lock that is held.

    Attributes:
        name: the name of the lock.
        holder: identifies the claim, without revealing its owner value.
        duration: for how many seconds others must see this value before they may take over.
        renewed_at: differs in each write. It is never compared with a clock to decide who holds the lock.
        acquired_at: when the term began, by the holder's wall clock. It is used only for display.
        identity: the name of the instance.
        token: the revision of the term's first write. That write itself has None, which a driver replaces on reading.
            It stays None in a lease that another program holds.
        metadata: a leader's metadata as JSON.
    """

    name: str
    holder: str
    duration: float
    renewed_at: datetime | None
    acquired_at: datetime | None
    identity: str
    token: int | None = None
    metadata: str | None = None


Value = Lease | str | None
"""A held lock, a record, or nothing."""


class Entry(NamedTuple):
    """One version of a key.

    Attributes:
        key: where the value is stored.
        revision: rises with each write, even if the key was deleted in between. It is 0 if the key doesn't exist.
        value: what the key contains.
        written_at: the wall-clock time of the write, if it is known.
        native: whatever else the driver needs in order to overwrite exactly this version.
    """

    key: str
    revision: int = 0
    value: Value = None
    written_at: datetime | None = None
    native: Any = None

    @property
    def lease(self) -> Lease | None:
        """The value, if it is a held lock."""
        return self.value if isinstance(self.value, Lease) else None


class Driver(Protocol):
    """One session with the servers, in one event loop. Its requests raise `StoreError`; the caller adds the timeout."""

    @property
    def is_connecting(self) -> bool:
        """Whether the session is still being set up in the background. A timeout doesn't abort that."""

    @property
    def is_broken(self) -> bool:
        """Whether new requests need another session."""

    async def read(self, key: str) -> Entry:
        """Return the current version of a key. A missing permission is an error, never a missing key."""

    async def write(self, entry: Entry, value: Value) -> Entry | None:
        """Replace `entry` and return the new version, or return None if the key has changed since it was read.

        Writing None must also create a new version, so that a delayed write on top of `entry` fails.
        """

    async def read_locks(self) -> list[Entry]:
        """Return at least the entries of all locks that are held."""

    async def follow(self, on_open: Callable[[], None], on_change: Callable[[Entry], None]) -> None:
        """Report all entries, and then their changes, until there is an error. Intermediate versions may be skipped."""

    async def aclose(self) -> None:
        """Close the session, promptly even if the server is silent. This must be safe to repeat."""
