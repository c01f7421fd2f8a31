"""Fencing in SQLite, through the standard library's `sqlite3`."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext
from typing import TYPE_CHECKING

from aioelect.fencing import _sql
from aioelect.fencing._drivers.base import already_in_transaction, ended_in_block
from aioelect.fencing._fence import Fence
from aioelect.fencing._schema import fence_table_sql
from aioelect.fencing._tokens import TermLike, refuse_stale, token_of

if TYPE_CHECKING:
    import sqlite3  # some builds of Python lack it, and the other guards must work there


class SqliteGuard:
    """Rejects late writes to a shared SQLite database from a holder that has lost its lock.

    `update` writes one row that stores its own fencing token. `transaction` protects all writes in a block, and stores
    the token in a separate table. Both methods block the event loop while they wait for the database lock, for at most
    the connection's timeout. Prefer `update`, because a process that pauses inside a transaction keeps the database
    locked.

    Args:
        connection: a `sqlite3.Connection`, on SQLite 3.35 or newer.
        table: the name of the fence table, in which `transaction` stores the highest accepted token of each resource.
            The table is created on first use.

    Raises:
        ConfigurationError: an argument is invalid.

    Examples:
        >>> import sqlite3
        >>> def restock(connection: sqlite3.Connection, term: TermLike) -> None:
        ...     SqliteGuard(connection).update(term, "stock", {"sku": "SKU-001"}, {"qty": 95})
    """

    def __init__(self, connection: "sqlite3.Connection", *, table: str = "aioelect_fence") -> None:
        self._connection = connection
        self._table = _sql.identifier("table", table)
        self._create_table = fence_table_sql(table)

    def update(
        self,
        term: TermLike | int,
        table: str,
        where: Mapping[str, object],
        values: Mapping[str, object],
        *,
        column: str = "fence_token",
    ) -> int:
        """Update a row that stores its own fencing token, using `UPDATE ... WHERE key AND fence_token <= token`.

        If the connection is in a transaction, the update is part of that transaction. Otherwise it is committed
        immediately.

        Only the token is checked, so the row is still updated after the term has been released or lost, as long as no
        newer holder has written it. In contrast, `transaction()` raises once the term has ended.

        Args:
            term: the term, or an integer token received from another service.
            table: the name of the table.
            where: the columns and values that identify the row.
            values: the columns to set, and their values. A value for `column` is replaced by the token.
            column: the name of the INTEGER column that stores the token.

        Returns:
            The number of updated rows, which is 0 if the row does not exist.

        Raises:
            StaleToken: the row has a higher token.
        """
        token = token_of(term)
        with nullcontext() if self._connection.in_transaction else self._begin():
            written = self._execute(*_sql.update_of_row(table, where, values, column, token))
            if not written:
                for newest in self._execute(*_sql.newest_in_row(table, where, column)):
                    refuse_stale(_sql.row_label(table, where), token, newest)
        return len(written)

    @contextmanager
    def transaction(
        self, term: TermLike | int, /, *more_terms: TermLike, resource: str | None = None
    ) -> "Iterator[sqlite3.Connection]":
        """Begin a transaction, verify that the token is not stale, and yield the connection.

        The transaction is committed when the block exits normally, and rolled back if the block raises an exception.
        Don't commit or roll back inside the block. `executescript()` and `with connection:` commit too.

        Args:
            term: the term, or an integer token received from another service. An integer token requires `resource`.
            *more_terms: the terms of other locks that protect data used in the transaction, in any order.
            resource: the name of the resource that you write to. Default: the name of the lock, and for a semaphore
                also the permit number. It cannot be combined with `more_terms`.

        Raises:
            StaleToken: a newer holder of any of the locks has already written. This is checked before the block.
            LeaseLost, NotHeld: one of the terms has ended. This is checked before the block and before the commit.
            ConfigurationError: an argument is invalid.
            UsageError: the connection is already in a transaction, or the transaction has ended inside the block.
                SQLite itself rolls back after some errors, such as a full disk, even if the block catches them.
        """
        fence = Fence(self._table, [term, *more_terms], resource)
        with self._begin():
            self._execute(self._create_table)
            fence.admit([newest for statement in fence.statements("sqlite") for newest in self._execute(*statement)])
            with self._in_same_transaction():
                yield self._connection
            fence.check()

    async def admit(self, resource: str, token: int) -> None:
        """Check and store a token, without writing any other data. This implements `Gate`.

        Raises:
            StaleToken: a higher token has already been accepted for the resource.
        """
        with self.transaction(token, resource=resource):
            pass

    @contextmanager
    def _begin(self) -> Iterator[None]:
        if self._connection.in_transaction:
            raise already_in_transaction()
        self._execute("BEGIN IMMEDIATE")
        try:
            yield
            self._execute("COMMIT")
        except BaseException:
            self._roll_back()
            raise

    @contextmanager
    def _in_same_transaction(self) -> Iterator[None]:
        """Raise UsageError after the block if the transaction has ended in it.

        `in_transaction` can't tell, because sqlite3 begins another transaction for the next write. A savepoint can,
        because it ends with its transaction.
        """
        self._execute("SAVEPOINT aioelect_guard")
        yield
        try:
            self._execute("RELEASE aioelect_guard")
        except self._connection.OperationalError as error:
            if "no such savepoint" in str(error):
                raise ended_in_block() from None
            raise

    def _roll_back(self) -> None:
        if self._connection.in_transaction:  # SQLite rolls back automatically after some errors
            self._execute("ROLLBACK")

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> list[int]:
        with closing(self._connection.cursor()) as cursor:
            cursor.row_factory = None  # the connection's row factory may return dicts
            return [value for (value,) in cursor.execute(*_sql.named(sql, parameters))]
