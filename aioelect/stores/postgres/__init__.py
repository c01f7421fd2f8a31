"""The two stores on PostgreSQL."""

from aioelect.stores.postgres.advisory import AdvisoryStore
from aioelect.stores.postgres.store import PostgresStore

__all__ = ["AdvisoryStore", "PostgresStore"]
