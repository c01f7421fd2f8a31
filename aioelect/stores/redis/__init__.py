"""Locks in Redis or Valkey.

A request passes from `store` through `script_registry` and `connections` to the router of the running event loop
(`router`, `sentinel` or `cluster`). The router selects a server, and sends the request over that server's `pipeline`.
Waiters receive their notifications through `subscription`.
"""

from aioelect.stores.redis.store import RedisStore, store_for, stores_of

__all__ = ["RedisStore", "store_for", "stores_of"]
