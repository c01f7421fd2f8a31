"""Tracks the `with` blocks of the redis-py classes.

As in redis-py, a block that has lost its lock doesn't keep other threads or tasks from acquiring it. One lock object
can therefore have several open blocks, and each must see and release only its own acquisition.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from aioelect._core.lifecycle import LockTerm


class Hold(NamedTuple):
    """One acquisition of a `Lock`. `value` is the value of its key, which redis-py calls the token."""

    term: LockTerm
    value: bytes
    is_renewed: bool

    def covers(self, value: object) -> bool:
        """Return whether the term can release the key with this value.

        If not, only Redis knows whether the lock is held: the value comes from another acquisition, or the key may have
        been extended beyond the end of its term.
        """
        return value == self.value and (self.is_renewed or not self.term.stopping)


@dataclass(eq=False, slots=True)
class Block:
    """A `with` block. It is open while it has a `hold`."""

    key: object  # equal for all objects of the same lock
    caller: object  # the task or thread that has entered the block
    hold: Hold | None = None


_entered: ContextVar[tuple[Block, ...]] = ContextVar("aioelect_redispy_blocks", default=())


class Blocks:
    """The open blocks of one lock object. Each change is a single operation, so threads need no mutex."""

    def __init__(self, key: object) -> None:
        self._key = key
        self._open: dict[Block, None] = {}  # oldest first

    def new(self, caller: object) -> Block:
        """Return a block that the current context is entering."""
        block = Block(self._key, caller)
        _entered.set((block, *[outer for outer in _entered.get() if outer.hold]))
        return block

    def open(self, block: Block, hold: Hold) -> None:
        """Record that a block has acquired the lock."""
        if block.hold:  # the block has released or lost an earlier acquisition
            block.hold.term.expire()
        block.hold, self._open[block] = hold, None

    def close(self, block: Block) -> None:
        """Forget a block. This method is idempotent."""
        self._open.pop(block, None)
        block.hold = block.caller = block.key = None  # the context keeps the block alive

    def current(self) -> Block | None:
        """Return the block in which the current code runs, or in which its task was started."""
        for block in _entered.get():
            if block in self._open:
                return block
        return None

    def entered_by(self, caller: object) -> Block | None:
        """Return the current block, if `caller` has entered it."""
        return block if (block := self.current()) and block.caller == caller else None

    def current_or_oldest(self) -> Block | None:
        """Return the current block, or the oldest if it was entered in another context, as FastAPI's dependencies are.

        Only the newest block can hold the lock, so a wrong guess never releases a lock that is in use.
        """
        return self.current() or next(iter(self._open.copy()), None)

    def would_wait_forever(self, caller: object) -> bool:
        """Return whether `caller` is inside a block that keeps this lock renewed, on this object or on another."""
        holds = [block.hold for block in _entered.get() if (block.key, block.caller) == (self._key, caller)]
        return any(hold and hold.is_renewed and hold.term.is_valid for hold in holds)
