"""Guards that reject late writes from a holder that has lost its lock.

No lock can do that: a process may freeze after its last check, for longer than the ttl, and then write. So a guard
sends the term's token with the write, and the database rejects it if it has seen a higher one. The idea is from Martin
Kleppmann, "How to do distributed locking" (2016).

Each name, and each permit of a semaphore, has its own tokens. Always write a given row or key under the same one.
"""

from aioelect._core.settings import TokenSource
from aioelect.fencing._fence import TransactionTimeout, stale_token
from aioelect.fencing._schema import add_fence_table, fence_table_sql, fence_trigger_sql, token_sequence_sql
from aioelect.fencing._tokens import Gate, TermLike, refuse_stale
from aioelect.fencing.postgres import PostgresGuard, PostgresSequence
from aioelect.fencing.redis import RedisGuard
from aioelect.fencing.sqlite import SqliteGuard

__all__ = [
    "Gate",
    "PostgresGuard",
    "PostgresSequence",
    "RedisGuard",
    "SqliteGuard",
    "TermLike",
    "TokenSource",
    "TransactionTimeout",
    "add_fence_table",
    "fence_table_sql",
    "fence_trigger_sql",
    "refuse_stale",
    "stale_token",
    "token_sequence_sql",
]
