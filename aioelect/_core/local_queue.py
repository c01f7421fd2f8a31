"""The tasks of one event loop that want one name. Only the first asks the store; the others wait here."""

import asyncio
import secrets
from dataclasses import dataclass
from weakref import WeakValueDictionary

from aioelect._core.settings import Settings
from aioelect._core.store import Held
from aioelect._util.tasks import Signal
from aioelect.errors import ConfigurationError, NotAcquired, StoreError

_TERMS_IN_A_ROW = 4  # passing a lock on within a process saves a round trip, but other processes need their turn


@dataclass(slots=True)
class _Waiter:
    id: str
    terms: int = 0
    block: asyncio.Task[object] | None = None  # the task that is in `async with`


class LocalQueue:
    """Lets one task at a time ask for a name and hold it. For a semaphore, as many as it has permits."""

    def __init__(self, name: str, permits: int) -> None:
        self._name = name
        self._permits = permits
        self._turns = asyncio.Semaphore(permits)
        self._waiting = 0
        self._free: list[_Waiter] = []
        self._busy: dict[str, _Waiter] = {}
        self._obstacle: Held | StoreError = Held(0)
        self._asking = False  # the first task has no answer yet
        self._answered = Signal()

    async def enter(self, wait: float | None) -> str:
        """Wait for a turn, and return the id under which to queue in the store."""
        if wait is None and self._would_wait_for_itself():
            raise ConfigurationError(f"this task already holds {self._name!r}, and would wait forever", name=self._name)
        if not await self._wait_for_turn(wait):
            if self._asking:  # only its answer tells a held name from an outage
                await self._answered.wait()
            raise self.refusal()
        self._asking = True
        waiter = self._free.pop() if self._free else _Waiter(secrets.token_hex(8))
        self._busy[waiter.id] = waiter
        return waiter.id

    def leave(self, waiter_id: str, *, held: bool) -> bool:
        """Let the next task in. Return True if it inherits our turn in the store."""
        waiter = self._busy.pop(waiter_id)
        waiter.block = None
        self._free.append(waiter)
        self._turns.release()
        self._stop_asking()
        waiter.terms += held
        again = self._waiting > 0 and waiter.terms < _TERMS_IN_A_ROW
        if not again:
            waiter.terms = 0
        return again

    def note_block(self, waiter_id: str) -> None:
        """Remember that the current task keeps this turn until it leaves its block."""
        self._busy[waiter_id].block = asyncio.current_task()

    def note(self, obstacle: Held | StoreError) -> None:
        """Remember what stands in the way, for tasks that give up before they could ask."""
        self._obstacle = obstacle
        self._stop_asking()

    def refusal(self) -> NotAcquired | StoreError:
        """Return the error for a task that gives up now."""
        name, obstacle = self._name, self._obstacle
        if isinstance(obstacle, StoreError):
            return type(obstacle)(str(obstacle), name=name, reason=obstacle.reason)
        message = f"{name!r} is held by {obstacle.identity or 'somebody else'}: try again later, or pass a longer wait"
        return NotAcquired(message, name=name, holder=obstacle.identity)

    async def _wait_for_turn(self, wait: float | None) -> bool:
        if not self._turns.locked():
            return await self._turns.acquire()
        self._waiting += 1
        try:
            async with asyncio.timeout(wait):
                return await self._turns.acquire()
        except TimeoutError:
            return False
        finally:
            self._waiting -= 1

    def _stop_asking(self) -> None:
        self._asking = False
        self._answered.notify()

    def _would_wait_for_itself(self) -> bool:
        holders = self._busy.values()
        return len(holders) == self._permits and all(holder.block is asyncio.current_task() for holder in holders)


_queues: WeakValueDictionary[object, LocalQueue] = WeakValueDictionary()


def local_queue(settings: Settings) -> LocalQueue:
    """Return the queue of a name. It lasts only while somebody holds or wants the name."""
    key = asyncio.get_running_loop(), settings.store, settings.name, settings.kind, settings.permits
    queue = _queues.get(key)
    if queue is None:
        queue = _queues[key] = LocalQueue(settings.name, settings.permits)
    return queue
