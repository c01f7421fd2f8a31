"""For your own tests: a store in memory, virtual time, and faults on demand.

None of this needs pytest. If you use pytest, you also get the fixtures `aioelect_store`, `aioelect_redis` and
`aioelect_redis_url`.
"""

from aioelect.stores.memory import MemoryStore
from aioelect.testing._faults import Faults
from aioelect.testing._virtual import Deadlock, VirtualLoop, pause, suspend, virtual_time

__all__ = ["Deadlock", "Faults", "MemoryStore", "VirtualLoop", "pause", "suspend", "virtual_time"]
