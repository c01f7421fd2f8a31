"""The database objects that the guards require, for use in your migrations."""

from typing import TYPE_CHECKING

from aioelect._util import validation
from aioelect.fencing._sql import identifier

if TYPE_CHECKING:
    from sqlalchemy import MetaData, Table


def add_fence_table(metadata: "MetaData", table: str = "aioelect_fence") -> "Table":
    """Add the fence table to SQLAlchemy metadata, so that Alembic and `create_all()` create the table.

    The guards use this table to store the highest accepted token of each resource.

    Examples:
        >>> from sqlalchemy import MetaData
        >>> add_fence_table(MetaData()).name
        'aioelect_fence'
    """
    import sqlalchemy as sa  # noqa: PLC0415 - optional

    schema, _, name = table.rpartition(".")
    return sa.Table(
        name,
        metadata,
        sa.Column("resource", sa.Text, primary_key=True),
        sa.Column("token", sa.BigInteger, nullable=False),
        sa.Column("seen_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.current_timestamp()),
        schema=schema or sa.BLANK_SCHEMA,  # the guard does not know the metadata's default schema
    )


def fence_table_sql(table: str = "aioelect_fence") -> str:
    """Return the SQL that creates the fence table, which stores the highest accepted token of each resource."""
    return f"""\
CREATE TABLE IF NOT EXISTS {identifier("table", table)} (
    resource TEXT PRIMARY KEY,
    token BIGINT NOT NULL,
    seen_at TIMESTAMPTZ NOT NULL DEFAULT CURRENT_TIMESTAMP
);
"""


def token_sequence_sql(sequence: str = "aioelect_token") -> str:
    """Return the SQL that creates the sequence for `PostgresSequence`.

    Don't increase the sequence's CACHE setting. Each connection would reserve its own range of values, so a later term
    could receive a lower token.
    """
    return f"CREATE SEQUENCE IF NOT EXISTS {identifier('sequence', sequence)} AS BIGINT CACHE 1 NO CYCLE;\n"


def fence_trigger_sql(table: str, column: str = "fence_token") -> str:
    """Return the SQL that creates a trigger which rejects any UPDATE that lowers a row's fencing token.

    The trigger requires PostgreSQL 14 or later. It raises an error with the SQLSTATE ZF001, which `stale_token`
    converts to a `StaleToken`. It does not check a DELETE, or an UPDATE that leaves the token column unchanged.
    """
    token = identifier("column", column)
    return f"""\
CREATE OR REPLACE FUNCTION aioelect_refuse_stale() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    offered TEXT := coalesce(to_jsonb(NEW) ->> TG_ARGV[0], '0');
    newest TEXT := to_jsonb(OLD) ->> TG_ARGV[0];
BEGIN
    RAISE EXCEPTION USING
        ERRCODE = 'ZF001',
        MESSAGE = concat(TG_TABLE_NAME, ': token ', offered, ' is older than ', newest);
END
$$;

CREATE OR REPLACE TRIGGER aioelect_refuse_stale BEFORE UPDATE ON {identifier("table", table)} FOR EACH ROW
    WHEN (coalesce(NEW.{token}, 0) < OLD.{token})
    EXECUTE FUNCTION aioelect_refuse_stale('{validation.plain(column)}');
"""
