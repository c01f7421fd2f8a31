"""A safer drop-in replacement for redis-py's lock: `redis.lock(..., lock_class=Lock)`.

This class uses the same key and value as redis-py's, so old and new instances exclude each other during a deploy.
"""

from aioelect.redispy._errors import LockHeld, LockLost, LockRejected, LockUnreachable
from aioelect.redispy._lock import Lock

__all__ = ["Lock", "LockHeld", "LockLost", "LockRejected", "LockUnreachable"]
