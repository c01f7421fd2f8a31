"""What a store must do. To keep locks somewhere else, write a class with the methods of `Store`.

Pass an object of it where a Redis client goes.

A store is a set of claims, each with a name, an unguessable owner value, a ttl and a fencing token. `limit` is the
timeout of a request in seconds; if no time is left, the request raises `StoreUnavailable`. The caller retries, not the
store. Only `Granted`, `Renewed` and `Released` mean success. A request may raise two kinds of exception:
`StoreUnavailable` (no usable answer; the request may have been carried out, or may be later) and `StoreRejected` (the
store refuses). A cancelled request may have been carried out, too. The caller undoes it by `release`, which must not
overtake the request that it undoes.

`aioelect/testing/_memory.py` is an example: locks in memory. These attributes of a store are optional: `registry` for
step-downs, schedules and partitions (see `_stores/registry.py`), `with_permits(permits) -> Store` for a `Semaphore`,
`renew_all` (`BulkStore`), `queue` (`Orderly`) and `on_loss` (`Watchful`).
"""

import enum
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from aioelect._errors import StoreError

__all__ = [
    "BulkStore",
    "Capabilities",
    "Claim",
    "Contended",
    "Granted",
    "Holder",
    "Notice",
    "NoticeKind",
    "Orderly",
    "Refused",
    "Released",
    "Renewed",
    "Store",
    "Watch",
    "Watchful",
]


class Claim(NamedTuple):
    """The claim of one acquisition on a name. All its tries have the same owner value; the next has a new one."""

    name: str
    owner: str  # proves the claim: never in a log, a message or a repr
    identity: str
    ttl: float
    retention: float  # how long the last token is remembered after the last renewal, seconds

    @property
    def id(self) -> str:
        """The first third of the owner value. It is safe to show: the rest, 128 bits, proves the claim."""
        return self.owner[:16]

    @property
    def permit(self) -> int:
        """The number of the permit, for a semaphore; 0 for a lock."""
        return 0

    def __repr__(self) -> str:
        return f"<Claim {self.name!r} id={self.id} identity={self.identity!r} ttl={self.ttl:g}>"


class Holder(NamedTuple):
    """Who holds a name; None for what the store doesn't know."""

    identity: str | None
    token: int | None
    id: str | None
    remaining: float | None  # seconds of ttl left when the store answered


class Granted(NamedTuple):
    """The claim holds the name now. If it held the name before, its ttl begins anew."""

    token: int


class Contended(NamedTuple):
    """Another claim holds the name."""

    holder: Holder


class Renewed(NamedTuple):
    """The claim still held the name, and has its full ttl again."""


class Released(NamedTuple):
    """The claim still held the name, and has given it up, or will do so after `keep` seconds."""

    told: int  # how many other subscribers got the notice: a hint that other processes wait


class Refused(NamedTuple):
    """The claim no longer holds the name: it is free (holder None), or another claim has it. Nothing was changed."""

    holder: Holder | None


class NoticeKind(enum.Enum):
    """What a notice hints at."""

    ACQUIRED = "acquired"
    RELEASED = "released"
    OTHER = "other"  # something else has happened, or notices may have been missed: ask the store


class Notice(NamedTuple):
    """A hint from the store that a name changed hands; never a proof."""

    kind: NoticeKind
    holder: Holder | None = None  # with ACQUIRED: the new holder; with RELEASED: who let go


class Capabilities(NamedTuple):
    """What a store can do. Asking for more raises an error at once, not later."""

    expires: bool = True  # a claim that nobody renews ends by itself after its ttl
    keeps: bool = True  # `release(keep=...)` can leave a name taken for a while
    mints: bool = True  # it makes fencing tokens that rise with every term; False: every token is 0
    longest_ttl: float | None = None  # seconds; a longer ttl is refused. None: no limit of its own
    shortest_ttl: float = 0.0  # seconds; a shorter ttl is refused, since the claim would last longer


class Watch(Protocol):
    """A subscription to the notices of one name, opened by `Store.watch`. There may be any number at once."""

    @property
    def live(self) -> bool:
        """True while the subscription is confirmed, so that a change now would cause a notice."""

    async def ready(self, limit: float) -> bool:
        """Wait up to `limit` seconds for the confirmation; False: there are no notices (yet). Never raises."""

    async def next(self, limit: float | None) -> Notice | None:
        """Wait up to `limit` seconds (None: no limit) for a notice since the last call; None: none came.

        If there were several, it may return only the newest. Never raises a store error.
        """

    def close(self) -> None:
        """Stop listening. Safe to call twice."""


@runtime_checkable
class Store(Protocol):
    """The requests to a store. All times are seconds. `limit` is the timeout of the whole call."""

    @property
    def key(self) -> Hashable:
        """Equal for two stores that share their locks: tasks of one process that want one name wait in one queue."""

    @property
    def capabilities(self) -> Capabilities:
        """What this store can do."""

    async def acquire(self, claim: Claim, *, limit: float) -> Granted | Contended:
        """Claim the name if it is free, and mint a token above every earlier one.

        A try that finds its own owner value has won: fresh ttl, same token.
        """

    async def renew(self, claim: Claim, *, limit: float) -> Renewed | Refused:
        """Renew the claim if it still holds the name; never create it."""

    async def release(self, claim: Claim, *, keep: float = 0.0, limit: float) -> Released | Refused:
        """Give up the name if the claim still holds it, at once or after `keep` seconds (never later than its ttl)."""

    def watch(self, name: str) -> Watch:
        """Listen to the notices of a name, on the one subscription per server and event loop."""

    async def aclose(self) -> None:
        """Close what this store keeps open in the running event loop. It may be used again afterwards."""


@runtime_checkable
class BulkStore(Store, Protocol):
    """A store that renews many claims for little more than the price of one."""

    async def renew_all(self, claims: Sequence[Claim], *, limit: float) -> Sequence[Renewed | Refused | StoreError]:
        """Renew each claim as `renew` does. If one fails, its error stands in place of its answer."""


class Orderly(Protocol):
    """The `queue` of a store that keeps the order of waiting processes. Its notices must be as reliable as replies."""

    async def line_up(self, claim: Claim, *, limit: float) -> None:
        """Take or keep a place in the queue for the name. Called before every sleep. Never raises a store error."""

    def step_out(self, claim: Claim) -> None:
        """Leave the queue. Safe to call for a claim that is not in it."""


@runtime_checkable
class Watchful(Protocol):
    """A store that notices by itself that a claim is gone, and reports it at once, not at the next renewal."""

    def on_loss(self, claim: Claim, tell: Callable[[], None]) -> None:
        """Call `tell` once, in the event loop, when the claim is found to be gone; at once if it is already."""
