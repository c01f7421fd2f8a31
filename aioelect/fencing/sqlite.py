"""Fencing in SQLite, through the standard library's `sqlite3`."""

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext

from aioelect.fencing import _sql
from aioelect.fencing._drivers.base import already_in_transaction
from aioelect.fencing._fence import Fence
from aioelect.fencing._schema import fence_table_sql
from aioelect.fencing._tokens import TermLike, refuse_stale, token_of


class SqliteGuard:
    """Rejects late writes to a SQLite file that several processes share, from a holder that has lost its lock.

    `update` writes one row that has a column for the token. `transaction` protects everything that you write inside it,
    using a fence table. Both block the event loop while they wait for the file's lock, at most for the connection's
    timeout. Prefer `update`: a process that freezes inside a transaction keeps the file locked.

    Args:
        connection: a `sqlite3.Connection`, on SQLite 3.35 or newer.
        table: where `transaction` keeps the newest token of each resource; created when first needed.

    Raises:
        ConfigurationError: if an argument is invalid.

    Examples:
        >>> def restock(connection: sqlite3.Connection, term: TermLike) -> None:
        ...     SqliteGuard(connection).update(term, "stock", {"sku": "SKU-001"}, {"qty": 95})
    """

    def __init__(self, connection: sqlite3.Connection, *, table: str = "aioelect_fence") -> None:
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
        """Write one row that has a column for the token: `UPDATE ... WHERE key AND fence_token <= token`.

        Committed at once, or part of the transaction that the connection is in.

        Args:
            term: the term, or a token that you have received.
            table: the table.
            where: the key of the row.
            values: the columns to set, and their values.
            column: the column for the token, an INTEGER.

        Returns:
            The number of rows written, which is 0 if there is no such row.

        Raises:
            StaleToken: the row has a newer token.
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
    ) -> Iterator[sqlite3.Connection]:
        """Begin a transaction, unless a newer holder has written, and yield the connection.

        The end of the block commits. An error in the block rolls back.

        Args:
            term: the term, or a token that you have received. A bare token needs a `resource`.
            *more_terms: the terms of other locks whose data the transaction uses, in any order.
            resource: what you write to. Default: the term's name and permit. It can't be combined with `more_terms`.

        Raises:
            StaleToken: a newer holder of any of the locks has written. This is raised before the block.
            LeaseLost, NotHeld: one of the terms is over. This is checked before the block and before the commit.
            ConfigurationError: if an argument is invalid.
            UsageError: the connection is already in a transaction.
        """
        fence = Fence(self._table, [term, *more_terms], resource)
        with self._begin():
            self._execute(self._create_table)
            fence.admit([newest for statement in fence.statements("sqlite") for newest in self._execute(*statement)])
            yield self._connection
            fence.check()

    async def admit(self, resource: str, token: int) -> None:
        """Accept a token and remember it, without a write of yours; see `Gate`.

        Raises:
            StaleToken: a newer token was accepted before.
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

    def _roll_back(self) -> None:
        if self._connection.in_transaction:  # after some errors, SQLite has already done it
            self._execute("ROLLBACK")

    def _execute(self, sql: str, parameters: Sequence[object] = ()) -> list[int]:
        with closing(self._connection.cursor()) as cursor:
            cursor.row_factory = None  # the connection may have one that makes dicts
            return [value for (value,) in cursor.execute(*_sql.named(sql, parameters))]
