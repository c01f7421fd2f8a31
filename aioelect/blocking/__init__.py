"""Locks, elections and jobs for code without an event loop, such as Celery tasks and Django views.

They run the async classes in one background thread, which starts at the first use. A forked child starts its own, and
holds none of its parent's locks.

A thread can't be cancelled, so your code keeps running if its lock is lost. Call `term.check()` before each step that
matters, and fence your writes.
"""

from aioelect.blocking._elector import Elector
from aioelect.blocking._guard import PostgresGuard
from aioelect.blocking._lock import FencedLock, Semaphore
from aioelect.blocking._scheduler import Scheduler
from aioelect.blocking._term import Term

__all__ = ["Elector", "FencedLock", "PostgresGuard", "Scheduler", "Semaphore", "Term"]
