"""Locks in Redis or Valkey.

A request goes from `store` through `script_registry` and `connections` to the router of its event loop (`router`,
`sentinel` or `cluster`), which picks the `pipeline` of a server. Waiters are woken through the `subscription`.
"""

from aioelect.stores.redis.store import RedisStore, store_for, stores_of

__all__ = ["RedisStore", "store_for", "stores_of"]
