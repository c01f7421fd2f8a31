"""The term of a blocking lock or elector."""

from dataclasses import dataclass

from aioelect import _protocols


@dataclass(frozen=True, slots=True, repr=False)
class Term:
    """Your hold on a lock or on leadership. It is the part of `aioelect.Term` that works without an event loop.

    Everything here reads only a local clock, so any thread may use it. The guards of `aioelect.fencing` and
    `aioelect.blocking` accept it. Two objects are equal if they stand for the same term.
    """

    _term: _protocols.Term

    def __repr__(self) -> str:
        return repr(self._term)

    @property
    def name(self) -> str:
        """The name of the lock or election."""
        return self._term.name

    @property
    def identity(self) -> str:
        """The name of this instance, as others see it."""
        return self._term.identity

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier term of this name. Send it with each write.

        Raises:
            ConfigurationError: the store makes no tokens, and you passed no `tokens`.
        """
        return self._term.token

    @property
    def permit(self) -> int:
        """The number of a semaphore's permit, from 0. For a lock or an election, 0."""
        return self._term.permit

    @property
    def is_valid(self) -> bool:
        """True until the lock is released or lost, or its deadline passes. Once false, it stays false."""
        return self._term.is_valid

    @property
    def stopping(self) -> bool:
        """True once you should start no new work, because the term was asked to end or is no longer valid."""
        return self._term.stopping

    def remaining(self) -> float:
        """Return the seconds until the deadline, which each renewal moves, or 0.0 if the term is not valid."""
        return self._term.remaining()

    def check(self) -> None:
        """Raise unless the term is valid. Call this before a write that can't be fenced.

        Raises:
            LeaseLost: the lock is lost, or its deadline has passed.
            NotHeld: the lock was released, or belongs to the parent of this forked process.
        """
        self._term.check()
