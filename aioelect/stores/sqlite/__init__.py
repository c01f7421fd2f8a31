"""Locks in a SQLite file that the processes of one machine share.

The `store` hands each request to a `worker` thread. That thread sends all pending requests to the `database` as one
batch, so a burst costs few commits. The logic is in `write.sql` and `read.sql`.
"""

from aioelect.stores.sqlite.store import SqliteStore

__all__ = ["SqliteStore"]
