"""The PostgreSQL stores: `PostgresStore` uses tables, and `AdvisoryStore` uses advisory locks."""

from aioelect.stores.postgres.advisory import AdvisoryStore
from aioelect.stores.postgres.store import PostgresStore

__all__ = ["AdvisoryStore", "PostgresStore"]
