"""Locks in Redis or Valkey.

`store` turns each operation into a call of a script in `lua/`, which `script_registry` runs over the connections in
`client/`.
"""

from aioelect.stores.redis.store import RedisStore
from aioelect.stores.redis.store import store_for as store_for
from aioelect.stores.redis.store import stores_of as stores_of

__all__ = ["RedisStore"]
