"""SQL statements as text, with parameters `$1`, `$2`, ..."""

# ruff: noqa: S608 - all names pass through identifier()

import math
import re
from collections.abc import Mapping, Sequence

from aioelect._util import validation

Statement = tuple[str, Sequence[object]]

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(\.[A-Za-z_][A-Za-z0-9_]*)?")
_PARAMETER = re.compile(r"\$(\d+)")

# The timeouts are set before the row is locked, so that a holder that freezes can't block the next one for long.
# - Stricter timeouts stay. Those that the server doesn't know are skipped: transaction_timeout came with PostgreSQL 17.
# - Each is first set to 0, because a running transaction_timeout ignores any other new value.
# - Without the connection check, which Windows lacks, a statement keeps its locks after its client has died.
_SET_TIMEOUTS = """
WITH wanted (name, ms) AS (
    VALUES
        ('statement_timeout', CAST($3 AS bigint)),
        ('lock_timeout', CAST($3 AS bigint)),
        ('idle_in_transaction_session_timeout', CAST($3 AS bigint)),
        ('transaction_timeout', CAST($3 AS bigint)),
        ('client_connection_check_interval', CASE WHEN version() ~* 'mingw|visual|msvc' THEN 0 ELSE 100 END)
), stricter (name, ms) AS MATERIALIZED (
    SELECT name, CAST(least(ms, nullif(extract(epoch FROM CAST(current_setting(name) AS interval)), 0) * 1000) AS int)
    FROM wanted WHERE current_setting(name, true) IS NOT NULL
), applied AS (
    SELECT count(CASE set_config(name, '0', true) WHEN '0' THEN set_config(name, CAST(ms AS text), true) END)
    FROM stricter
)
"""

_ADVANCE = """
INSERT INTO {table} AS fence (resource, token, seen_at)
SELECT CAST($1 AS text), CAST($2 AS bigint), clock_timestamp() {source}
ON CONFLICT (resource) DO UPDATE SET token = greatest(fence.token, excluded.token), seen_at = excluded.seen_at
RETURNING token
"""

_ADVANCE_SQLITE = """
INSERT INTO {table} (resource, token, seen_at) VALUES ($1, $2, CURRENT_TIMESTAMP)
ON CONFLICT (resource) DO UPDATE SET token = max(token, excluded.token), seen_at = excluded.seen_at
RETURNING token
"""


def identifier(argument: str, name: object) -> str:
    """Return the name of a table or column in quotes, so its case counts. It may have a schema before a dot."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise validation.invalid_argument(
            argument, name, "letters, digits and underscores, with an optional schema before a dot"
        )
    return ".".join(f'"{part}"' for part in name.split("."))


def named(sql: str, parameters: Sequence[object], form: str = r":p\1") -> tuple[str, dict[str, object]]:
    """Return the statement and its parameters for a driver that wants names: `p1`, `p2`, ..., written as in `form`."""
    return _PARAMETER.sub(form, sql), {f"p{number}": value for number, value in enumerate(parameters, 1)}


def update_of_row(
    table: str, where: Mapping[str, object], values: Mapping[str, object], column: str, token: int
) -> Statement:
    """Return an UPDATE that only writes if the row has no newer token."""
    fence = identifier("column", column)
    sets = [f"{identifier('values', name)} = ${number}" for number, name in enumerate(values, 2)]
    row = _row(where, 2 + len(values))
    sql = (
        f"UPDATE {identifier('table', table)} SET {', '.join([f'{fence} = $1', *sets])} "
        f"WHERE {row} AND coalesce({fence}, 0) <= $1 RETURNING 1"
    )
    return sql, [token, *values.values(), *where.values()]


def newest_in_row(table: str, where: Mapping[str, object], column: str) -> Statement:
    """Return a SELECT for the token of a row."""
    fence = identifier("column", column)
    sql = f"SELECT {fence} FROM {identifier('table', table)} WHERE {_row(where, 1)}"
    return sql, list(where.values())


def row_label(table: str, where: Mapping[str, object]) -> str:
    """Return what error messages call a row."""
    return f"{table} {', '.join(f'{name}={value!r}' for name, value in where.items())}"


def advance_fences(dialect: str, table: str, tokens: Mapping[str, int], timeout: float) -> list[Statement]:
    """Return a statement for each resource. It locks the fence row, and stores and returns the higher token."""
    if dialect == "sqlite":
        return [(_ADVANCE_SQLITE.format(table=table), row) for row in tokens.items()]
    # Only the first statement sets the timeouts, since setting them again would restart transaction_timeout.
    first, *others = tokens.items()
    return [
        (_SET_TIMEOUTS + _ADVANCE.format(table=table, source="FROM applied"), [*first, math.ceil(timeout * 1000)]),
        *((_ADVANCE.format(table=table, source=""), row) for row in others),
    ]


def prune_fence(dialect: str, table: str, older_than: validation.Duration) -> Statement:
    """Return a DELETE for the rows that nobody has used lately."""
    # No ttl is longer than a day, so by then every term that the row could reject fails its own check.
    seconds = validation.seconds("older_than", older_than, minimum=86400)
    if dialect == "sqlite":
        return f"DELETE FROM {table} WHERE seen_at < datetime('now', $1) RETURNING 1", [f"-{seconds} seconds"]
    old = f"SELECT resource FROM {table} WHERE seen_at < now() - make_interval(secs => $1) FOR UPDATE SKIP LOCKED"
    return f"DELETE FROM {table} WHERE resource IN ({old}) RETURNING 1", [seconds]


def _row(where: Mapping[str, object], first: int) -> str:
    if not where:
        raise validation.invalid_argument("where", where, "the key of one row")
    return " AND ".join(f"{identifier('where', name)} = ${number}" for number, name in enumerate(where, first))
