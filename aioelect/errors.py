"""The exceptions: one class for each case that a caller handles differently.

No message or attribute contains an owner value or a password.
"""

from typing import Literal

__all__ = [
    "AioelectError",
    "ConfigurationError",
    "LeaseLost",
    "NotAcquired",
    "NotHeld",
    "StaleToken",
    "StillRunning",
    "StoreError",
    "StoreRejected",
    "StoreUnavailable",
    "UsageError",
]


LossReason = Literal["expired", "taken", "overrun"]


class AioelectError(Exception):
    """Base class of all errors that aioelect raises on purpose.

    Attributes:
        name: the name of the lock, if there is one.
        reason: a short, fixed phrase for programs and metrics, such as "timeout".
        token: your fencing token, if you had one.
    """

    def __init__(self, message: str, *, name: str | None = None, reason: str = "other", token: int | None = None):
        super().__init__(message)
        self.name = name
        self.reason = reason
        self.token = token


class ConfigurationError(AioelectError, ValueError):
    """An argument or a setting is invalid. For an argument, `reason` is its name."""


class UsageError(AioelectError, RuntimeError):
    """A call was made in the wrong place or at the wrong time, such as entering a lock that the task already holds."""


class NotAcquired(AioelectError):
    """Others had the lock for the whole `wait`.

    Attributes:
        holder: the identity of the instance that holds it, if known.
    """

    def __init__(self, message: str, *, name: str | None = None, holder: str | None = None):
        super().__init__(message, name=name, reason="held")
        self.holder = holder


class LeaseLost(AioelectError):
    """The lock is lost, or can no longer be proved. Stop, and write nothing more.

    Attributes:
        reason: "expired" if no renewal was confirmed in time, "taken" if the store said that the lock is not yours,
            "overrun" if cancelled work kept running for a whole ttl.
    """

    reason: LossReason


class NotHeld(AioelectError):
    """You have released the lock, or stopped the elector."""


class StillRunning(AioelectError):
    """A job's run was cancelled, but has not ended in time.

    Attributes:
        identity: the instance that is running it.
    """

    def __init__(self, message: str, *, name: str | None = None, identity: str | None = None):
        super().__init__(message, name=name, reason="timeout")
        self.identity = identity


class StaleToken(AioelectError):
    """A newer holder has written, so your write was refused. Stop, and write nothing more.

    Attributes:
        newest: the newer token that was found there.
        resource: what you wanted to write to.
    """

    def __init__(
        self, message: str, *, token: int | None = None, newest: int | None = None, resource: str | None = None
    ):
        super().__init__(message, reason="stale token", token=token)
        self.newest = newest
        self.resource = resource


class StoreError(AioelectError):
    """The store didn't answer, or refused."""


class StoreUnavailable(StoreError):
    """The store is down, slow, full or failing over. A later try may succeed."""


class StoreRejected(StoreError):
    """The store refuses until somebody changes something. The message says what."""
