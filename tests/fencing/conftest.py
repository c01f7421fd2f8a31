"""A database with a table for the guards to protect."""

import pytest

from aioelect.fencing import fence_table_sql, token_sequence_sql
from support.postgres import execute


@pytest.fixture
def stocked(postgres: str) -> str:
    """The URL of a database with the fence table, the token sequence, and a stock of 100 for the SKU "a"."""
    execute(postgres, fence_table_sql() + token_sequence_sql())
    execute(postgres, "CREATE TABLE stock AS SELECT 'a' AS sku, 100 AS qty, NULL::bigint AS fence_token")
    return postgres
