"""Locks in Redis or Valkey.

A request passes through these modules in order: `store`, `script_registry`, `connections`, and the router of the
running event loop (`router`, `sentinel` or `cluster`). The router selects a server, and that server's `pipeline` sends
the request. Waiters receive their notifications through `subscription`.
"""

from aioelect.stores.redis.store import RedisStore
from aioelect.stores.redis.store import store_for as store_for
from aioelect.stores.redis.store import stores_of as stores_of

__all__ = ["RedisStore"]
