"""The values that the lease algorithm stores, and the operations that it needs from a server."""

from collections.abc import Callable
from datetime import datetime
from typing import Any, Literal, NamedTuple, Protocol

from aioelect.stores._common.failover import Client

KeyType = Literal["lock", "record"]


class LeaseValue(NamedTuple):
    """The value of a lock that is held.

    Attributes:
        name: the name of the lock.
        holder: a string that identifies this acquisition, without revealing the secret `Claim.owner`.
        duration: the seconds for which a waiter must see this value unchanged before it may take over.
        renewed_at: a time that changes with every write, which is how waiters recognize a renewal. It is never compared
            with a clock to decide who holds the lock.
        acquired_at: when the term began, by the holder's wall clock. It is used only for display.
        identity: the name of the instance.
        token: the fencing token, which is the revision of the write that acquired the lock. The revision isn't known
            until that write has succeeded, so the write stores None, and the driver fills in the token when it reads
            the value. The token is None if a program other than aioelect holds the lease.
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


Value = LeaseValue | str | None
"""A lease for a held lock, a string for a record, or None for a free lock or a missing key."""


class Entry(NamedTuple):
    """One version of a key, as the server returned it after a read or a write.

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
    def lease(self) -> LeaseValue | None:
        """The lease if this key is a held lock, and otherwise None."""
        return self.value if isinstance(self.value, LeaseValue) else None


class Driver(Client, Protocol):
    """Reads and writes keys at one address. Requests take no timeout, because the caller applies it."""

    async def read(self, key: str) -> Entry:
        """Return the current version of a key. If access is denied, raise an error: don't report the key as missing."""

    async def write(self, entry: Entry, value: Value) -> Entry | None:
        """Write `value` to `entry.key`, but only if `entry` is still the current version of that key.

        Return the new version, or None if the key has changed. Create a new version even if `value` is None. Otherwise
        a delayed write could still replace `entry`.
        """

    async def read_locks(self) -> list[Entry]:
        """Return the entries of all held locks. The result may include other entries too."""

    async def follow(self, on_open: Callable[[], None], on_change: Callable[[Entry], None]) -> None:
        """Call `on_change` with the current version of every key, and then with each new version, until an error.

        Versions may be skipped if a key changes quickly. Call `on_open` once no later change can be missed.
        """
