"""The values that the lease algorithm stores, and the operations that it needs from a server."""

from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal, NamedTuple, Protocol

Kind = Literal["lock", "record"]


class Lease(NamedTuple):
    """The value of a lock that is held.

    Attributes:
        name: the name of the lock.
        holder: identifies the claim, without revealing its owner value.
        duration: the seconds for which a waiter must see this value unchanged before it may take over.
        renewed_at: changes with every write. It is never compared with a clock to decide who holds the lock.
        acquired_at: when the term began, by the holder's wall clock. It is used only for display.
        identity: the name of the instance.
        token: the revision of the term's first write. That write can't know its own revision, so it contains None, and
            the driver fills in the token when it reads the value. The token is None if another program holds the lease.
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
"""A lease for a held lock, a string for a record, or None for a free lock or a missing key."""


class Entry(NamedTuple):
    """One version of a key.

    Attributes:
        key: where the value is stored.
        revision: increases with each write, even if the key was deleted in between. It is 0 if the key doesn't exist.
        value: what the key contains.
        written_at: the wall-clock time of the write, if it is known.
        native: any other data that the driver needs in order to overwrite exactly this version.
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
    """One session with the servers, in one event loop. Requests raise `StoreError`. The caller applies the timeout."""

    @property
    def is_connecting(self) -> bool:
        """Whether the session is still being set up in the background. A request's timeout doesn't abort the setup."""

    @property
    def is_broken(self) -> bool:
        """Whether the session has failed, so that new requests need a new session."""

    async def read(self, key: str) -> Entry:
        """Return the current version of a key. If access is denied, raise an error instead of reporting no key."""

    async def write(self, entry: Entry, value: Value) -> Entry | None:
        """Replace `entry` and return the new version, or return None if the key has changed since it was read.

        Writing None must also create a new version, so that a delayed write that is based on `entry` fails.
        """

    async def read_locks(self) -> list[Entry]:
        """Return the entries of all held locks. The result may include other entries too."""

    async def follow(self, on_open: Callable[[], None], on_change: Callable[[Entry], None]) -> None:
        """Report all entries, and then their changes, until there is an error. Intermediate versions may be skipped."""

    async def aclose(self) -> None:
        """Close the session. This must be idempotent, and return promptly even if the server doesn't respond."""
