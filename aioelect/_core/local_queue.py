"""The tasks of one event loop that want one name. Only the first asks the store; the others wait here."""

import asyncio
import secrets
from weakref import WeakValueDictionary

from aioelect._core.settings import Settings
from aioelect._core.store import Held
from aioelect._util.tasks import Signal
from aioelect.errors import NotAcquired, StoreError

_TERMS_IN_A_ROW = 4  # passing a lock on within a process saves a round trip, but other processes need their turn


class LocalQueue:
    """Lets one task at a time ask for a name and hold it. For a semaphore, as many as it has permits."""

    def __init__(self, name: str, permits: int) -> None:
        self._name = name
        self._turns = asyncio.Semaphore(permits)
        self._waiting = 0
        self._terms_in_a_row: dict[str, int] = {}  # by waiter id
        self._unused_ids: list[str] = []
        self._last_failure: Held | StoreError | None = None  # None until the task that is asking has an answer
        self._asking = False
        self._answered = Signal()

    async def enter(self, wait: float | None) -> str:
        """Wait for a turn, and return the waiter id under which to queue in the store."""
        while not await self._wait_for_turn(wait):
            if self._asking:  # only its answer tells a held name from an outage
                await self._answered.wait()
            if self._last_failure is not None:
                raise self.error()
            wait = 0  # it was cancelled, so the name may be free
        self._asking, self._last_failure = True, None
        return self._unused_ids.pop() if self._unused_ids else secrets.token_hex(8)

    def leave(self, waiter: str, *, held: bool) -> bool:
        """Let the next task in. Return True if it inherits our turn in the store."""
        self._unused_ids.append(waiter)
        self._stop_asking()
        self._turns.release()
        terms = self._terms_in_a_row.pop(waiter, 0) + held
        keep_turn = self._waiting > 0 and terms < _TERMS_IN_A_ROW
        if keep_turn:
            self._terms_in_a_row[waiter] = terms
        return keep_turn

    def note(self, failure: Held | StoreError) -> None:
        """Remember why the name can't be had, for the tasks whose time is up before they could ask."""
        self._last_failure = failure
        self._stop_asking()

    def error(self) -> NotAcquired | StoreError:
        """Return the error for a task that gives up now."""
        name, failure = self._name, self._last_failure
        if isinstance(failure, StoreError):
            return type(failure)(str(failure), name=name, reason=failure.reason)
        holder = failure.identity if failure else None
        message = f"{name!r} is held by {holder or 'somebody else'}: try again later, or pass a longer wait"
        return NotAcquired(message, name=name, holder=holder)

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


_queues: WeakValueDictionary[object, LocalQueue] = WeakValueDictionary()


def local_queue(settings: Settings) -> LocalQueue:
    """Return the queue of a name. It exists only while a task holds or wants the name."""
    key = asyncio.get_running_loop(), settings.store, settings.name, settings.permits
    queue = _queues.get(key)
    if queue is None:
        queue = _queues[key] = LocalQueue(settings.name, settings.permits or 1)
    return queue
