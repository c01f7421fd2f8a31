"""What the guards need in the database, for your migrations."""

from typing import TYPE_CHECKING

from aioelect.fencing._sql import identifier

if TYPE_CHECKING:
    from sqlalchemy import MetaData, Table


def add_fence_table(metadata: "MetaData", table: str = "aioelect_fence") -> "Table":
    """Add the fence table to SQLAlchemy metadata, so that Alembic and `create_all()` pick it up.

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
        schema=schema or sa.BLANK_SCHEMA,  # not the metadata's default, which the guard doesn't know
    )


def fence_table_sql(table: str = "aioelect_fence") -> str:
    """Return the SQL that creates the fence table, where guarded transactions keep each resource's newest token."""
    return f"""\
CREATE TABLE IF NOT EXISTS {identifier("table", table)} (
    resource TEXT PRIMARY KEY,
    token BIGINT NOT NULL,
    seen_at TIMESTAMPTZ NOT NULL DEFAULT CURRENT_TIMESTAMP
);
"""


def token_sequence_sql(sequence: str = "aioelect_token") -> str:
    """Return the SQL that creates the sequence for `PostgresSequence`. A larger CACHE would let tokens fall."""
    return f"CREATE SEQUENCE IF NOT EXISTS {identifier('sequence', sequence)} AS BIGINT CACHE 1 NO CYCLE;\n"


def fence_trigger_sql(table: str, column: str = "fence_token") -> str:
    """Return the SQL for a trigger that rejects any UPDATE that lowers a row's token. It needs PostgreSQL 14.

    Its error has the SQLSTATE ZF001; see `stale_token`. A DELETE passes, and so does an UPDATE that sets no token.
    """
    token = identifier("column", column)
    return f"""\
CREATE OR REPLACE FUNCTION aioelect_refuse_stale() RETURNS trigger LANGUAGE plpgsql AS $$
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
    EXECUTE FUNCTION aioelect_refuse_stale('{column}');
"""
