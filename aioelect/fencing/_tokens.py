"""The rule for stale tokens, and the arguments that all guards share."""

from typing import Protocol

from aioelect._core.permits import permit_name
from aioelect._util import validation
from aioelect.errors import StaleToken

MAX_TOKEN = 2**63 - 1


class TermLike(Protocol):
    """The part of a term that the guards use. `aioelect.Term` and `aioelect.blocking.Term` both provide it."""

    @property
    def name(self) -> str:
        """The name of the lock or election."""

    @property
    def permit(self) -> int:
        """The number of a semaphore's permit, or 0."""

    @property
    def token(self) -> int:
        """The fencing token."""

    def check(self) -> None:
        """Raise `LeaseLost` or `NotHeld` unless the term is valid."""


class Gate(Protocol):
    """Remembers the newest token of each resource. The guards are gates, and `fencing.http` takes one."""

    async def admit(self, resource: str, token: int) -> None:
        """Compare and store a token in one step. A write that follows may still be overtaken, so fence that too.

        Raises:
            StaleToken: a newer token was admitted before.
        """


def refuse_stale(resource: str, token: int, newest: int | None) -> None:
    """Raise `StaleToken` if `newest` is above `token`. Use this in a guard of your own.

    Examples:
        >>> refuse_stale("stock", 34, newest=34)  # a term may write many times
    """
    if newest is not None and newest > token:
        raise stale(resource, token, newest)


def stale(resource: str, token: int, newest: int) -> StaleToken:
    """Return the error for a stale token."""
    message = f"{resource}: token {token} is older than {newest}, so a newer holder has written: write nothing more"
    return StaleToken(message, token=token, newest=newest, resource=resource)


def token_of(term: TermLike | int) -> int:
    """Return the token of a term, or check a bare token."""
    if isinstance(term, int | float | str | None):
        return validation.integer("token", term, minimum=1, maximum=MAX_TOKEN)
    return term.token


def resource_of(term: TermLike | int, resource: str | None) -> str:
    """Return the resource. By default each permit of a semaphore has its own, since it has its own tokens."""
    if resource is None and not isinstance(term, int):
        return permit_name(term.name, term.permit) if term.permit else term.name
    if not isinstance(resource, str) or not resource or "\0" in resource:
        raise validation.invalid_argument("resource", resource, "the name of what you write to")
    return resource
