"""The result of `health()`, for use in the liveness and readiness endpoints of your service."""

from dataclasses import asdict, dataclass

__all__ = ["Health"]


@dataclass(frozen=True, slots=True)
class Health:
    """The state of an `Elector`, `Partitions` or `Scheduler`.

    Attributes:
        live: False if the process should be restarted. This is the case if the object's latest `run()` or `running()`
            has stopped after an error, if the store has rejected the object ever since it was started, or if work is
            still running one ttl after it was cancelled. A store outage does not affect this field, since a liveness
            probe would otherwise restart all instances at once.
        ready: True if this instance is doing the work or is able to take it over. Use this field in a readiness probe
            only if your service cannot handle requests without this elector, scheduler or `Partitions` object.
        leading: True while this instance is the leader, holds a partition or runs a job.
        running: True from the time the object is started until it stops, whether or not this instance is the leader.
        problems: a human-readable description of each current problem. It is empty if there are none.

    Examples:
        >>> Elector(redis, "scheduler").health().problems
        ('the elector is not running',)
    """

    live: bool
    ready: bool
    leading: bool
    running: bool
    problems: tuple[str, ...]

    def as_dict(self) -> dict[str, bool | tuple[str, ...]]:
        """Return the fields as a dictionary that can be serialized to JSON."""
        return asdict(self)
