"""The rule for stale tokens, and the checks of what callers pass to a guard. No I/O.

Guards that compare tokens in a database repeat the rule there, in SQL or Lua.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from aioelect._claim import clock
from aioelect._claim.term import Term
from aioelect._claim.timing import MAX_TTL, Duration, seconds
from aioelect._claim.tokens import MAX_TOKEN
from aioelect._errors import ConfigurationError, StaleToken
from aioelect.facts._observers import report_refused_write


@runtime_checkable
class Gate(Protocol):
    """What a guard of your own has to do: remember the newest token of each resource."""

    async def admit(self, resource: str, token: int) -> None:
        """Accept a token and remember it, in one step. From then on older tokens are refused.

        The write that follows may come late itself, after that of a newer holder. If that can happen, send the token
        with the write, or write inside the guard.

        Raises:
            StaleToken: a newer token was accepted before.
        """


def refuse_stale(resource: str, token: int, newest: int | None) -> None:
    """Raise StaleToken with both numbers if `newest` is above `token`; for gates of your own. Never waits.

    Args:
        resource: what you write to.
        token: the token of the write.
        newest: the newest token seen there; None if there was none.

    Raises:
        StaleToken: `newest` is above `token`.
    """
    if newest is not None and newest > token:  # an equal token is fine: a term may write many times
        raise stale(resource, token, newest)


def stale(resource: str, token: int, newest: int) -> StaleToken:
    """Return the error for a stale token, and tell the observers of its term."""
    error = StaleToken(
        f"{resource}: token {token} is older than {newest}, so a newer holder has written: stop the work, and write "
        "nothing more",
        token=token,
        reason="stale",
    )
    error.resource, error.newest = resource, newest
    report_refused_write(resource, token, newest)
    return error


def check_token(offered: object) -> int:
    """Return the token of a term, or the token that was passed. ConfigurationError: it is not valid."""
    token = offered.token if isinstance(offered, Term) else offered
    if isinstance(token, bool) or not isinstance(token, int) or not 0 < token <= MAX_TOKEN:
        raise ConfigurationError(f"token={token!r}; expected term.token, an int from 1 to 2^63 - 1", reason="token")
    return token


def check_resource(resource: object) -> str:
    """Return `resource`. ConfigurationError: it is not valid."""
    if not isinstance(resource, str) or not resource or "\0" in resource:
        raise ConfigurationError(f"resource={resource!r}; expected some text without a NUL", reason="resource")
    return resource


@dataclass(frozen=True, slots=True)
class GuardedWrite:
    """A token that a caller writes with, and how long it may be used. `term` is None if only the token was passed."""

    resource: str
    token: int
    term: Term | None
    until: float  # an instant of `clock.now()`

    @classmethod
    def of(cls, term: Term | int, resource: str | None, limit: Duration | None) -> GuardedWrite:
        """Check the arguments of a guard.

        Default for `resource`: the term's name. Default and maximum for `limit`: the time that the term has left.
        """
        most = None if limit is None else seconds("limit", limit, least=0.001, most=MAX_TTL)
        known = term if isinstance(term, Term) else None
        if known is not None:
            known.check()
            resource = known.name if resource is None else resource
            most = min(known.remaining(), MAX_TTL if most is None else most)
        elif resource is None or most is None:
            missing = "resource=..., what you write to" if resource is None else "limit=..., the seconds that it lasts"
            raise ConfigurationError(f"a token without its term needs {missing}", reason=missing.partition("=")[0])
        return cls(check_resource(resource), check_token(term), known, clock.now() + most)

    def remaining(self) -> float:
        """Return the seconds that are left."""
        return self.until - clock.now()

    def check(self) -> None:
        """Raise LeaseLost or NotHeld if the term's claim can't be proved any more."""
        if self.term is not None:
            self.term.check()
