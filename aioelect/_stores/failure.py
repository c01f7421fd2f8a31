"""Why a request to a store got no usable reply, in words that fit every store."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from aioelect._claim.loop import loop_blocked
from aioelect._errors import StoreError, StoreRejected, StoreUnavailable


class Failure(NamedTuple):
    """Why there is no usable reply. Each caller that it affects gets an exception of its own."""

    reason: str  # one short word or phrase, for logs and metrics
    message: str
    rejected: bool = False
    passing: bool = False

    def error(self) -> StoreError:
        """Return a new exception."""
        if not self.rejected:
            return StoreUnavailable(self.message, reason=self.reason)
        error = StoreRejected(self.message, reason=self.reason)
        error.passing = self.passing
        return error


_BLOCKED = 0.1  # seconds; a shorter delay may come from the machine

CHECK_SERVER = "check that it is up and at this address, and try again"

STORE_CLOSED = Failure("closed", "the connections of this store were closed")


def timed_out(limit: float, what: str = "no answer", *, blocked: float = 0.0) -> Failure:
    """Return the `Failure` of a call that timed out. `blocked`: seconds for which the event loop was blocked."""
    wait = max(0.0, limit)  # the time may have been up before the call began
    if blocked > _BLOCKED:
        return Failure("timeout", f"{what} was read within {wait:.3g} s: {loop_blocked(blocked)}")
    return Failure("timeout", f"{what} from the server within {wait:.3g} s: {CHECK_SERVER}, or use a longer ttl")


@contextmanager
def errors_about(name: str, owner: str = "") -> Iterator[None]:
    """Add the name to a store error that leaves the block, and remove the owner value from its text."""
    try:
        yield
    except StoreError as error:
        if owner and owner in str(error):
            error.args = (str(error).replace(owner, "(owner value)"),)
        error.name = name
        raise error from None
