"""Locks in a SQLite file that the processes of one machine share.

`store.py` passes each request to the thread in `worker.py`. That thread sends all pending requests to `database.py` as
one batch, so a burst of requests needs only a few commits. The locking logic is in `write.sql` and `read.sql`.
"""

from aioelect.stores.sqlite.store import SqliteStore

__all__ = ["SqliteStore"]
