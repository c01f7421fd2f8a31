"""What `health()` returns, for the liveness and readiness routes of your service."""

from dataclasses import asdict, dataclass

__all__ = ["Health"]


@dataclass(frozen=True, slots=True)
class Health:
    """The state of an `Elector`, `Partitions` or `Scheduler`.

    Attributes:
        live: False if only a restart helps: it stopped after an error, or cancelled work doesn't end. An outage of
            the store doesn't count, since a liveness probe would then restart all instances at once.
        ready: True if it is working or could take over. Probe this only if your service is useless without it.
        leading: True while this instance leads, holds a partition or runs a job.
        running: True from the start to the end, whether or not it leads.
        problems: what is wrong, in words. Empty when all is well.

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
        """Return the fields, for a JSON response."""
        return asdict(self)
