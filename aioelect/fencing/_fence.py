"""The decisions in a guarded transaction. The guards do the I/O."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from aioelect._protocols import Term
from aioelect._util import clock, validation
from aioelect.errors import AioelectError, ConfigurationError, StaleToken
from aioelect.fencing import _sql
from aioelect.fencing._drivers import sqlstate
from aioelect.fencing._tokens import refuse_stale, resource_of, stale, token_of

TIMEOUT = 30.0

_STALE = "ZF001"
_NO_TABLE = "42P01"
_ENDED_BY_SERVER = ("08", "25P03", "25P04", "55P03", "57014")  # a broken connection, and the four timeouts


class TransactionTimeout(AioelectError):
    """PostgreSQL has ended a guarded transaction, because it took longer than its `timeout`."""


class Fence:
    """One guarded transaction: run `statement()` first, pass its result to `admit()`, and `check()` before commit."""

    def __init__(
        self, table: str, term: Term | int, resource: str | None, timeout: validation.Duration = TIMEOUT
    ) -> None:
        self._table = table
        self._term = term
        self._token = token_of(term)
        self._resource = resource_of(term, resource)
        self._timeout = validation.seconds("timeout", timeout, minimum=0.001, maximum=86400)
        self._deadline = clock.now() + self._timeout
        self._admitted = False
        self.check()

    def statement(self, dialect: str) -> _sql.Statement:
        """Return the statement that waits for other transactions on the resource, and gives its newest token."""
        return _sql.advance_fence(dialect, self._table, self._resource, self._token, self._timeout)

    def admit(self, newest: int) -> None:
        """Raise unless the block may run."""
        refuse_stale(self._resource, self._token, newest)
        self.check()  # the row of a newer holder may have been pruned while this process was frozen
        self._admitted = True

    def check(self) -> None:
        """Raise unless the term is valid. A bare token has no deadline."""
        if not isinstance(self._term, int):
            self._term.check()

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Replace the driver's error where the guard is its cause."""
        try:
            yield
        except Exception as error:
            if refused := stale_token(error):
                raise refused from error
            if sqlstate(error) == _NO_TABLE and not self._admitted:
                message = f"there is no table {self._table}: create it with add_fence_table() or fence_table_sql()"
                raise ConfigurationError(message, reason="table") from error
            if sqlstate(error).startswith(_ENDED_BY_SERVER) and clock.now() >= self._deadline:
                self.check()
                message = (
                    f"the transaction on {self._resource!r} took longer than timeout={self._timeout:g}, so PostgreSQL "
                    "ended it: pass a longer timeout to transaction()"
                )
                raise TransactionTimeout(message, reason="timeout", token=self._token) from error
            raise


def stale_token(error: BaseException) -> StaleToken | None:
    """Return the `StaleToken` for a driver's error that comes from `fence_trigger`, and None for any other error."""
    if sqlstate(error) == _STALE and (match := re.search(r"(\S+): token (\d+) is older than (\d+)", str(error))):
        return stale(match[1], int(match[2]), int(match[3]))
    return None
