"""What `Elector.health()` returns, for the liveness and readiness routes of your service."""

from dataclasses import asdict, dataclass

__all__ = ["Health"]


@dataclass(frozen=True, slots=True)
class Health:
    """The state of an elector.

    Attributes:
        live: False if only a restart helps: an error has ended the elector, or cancelled work doesn't end. An outage of
            the store doesn't count, since a liveness probe would then restart all instances at once.
        ready: True if it leads or could take over. Probe this only if your service is useless without its elector.
        leading: True while it leads.
        campaigning: True while it campaigns or leads.
        problems: what is wrong, in words. Empty when all is well.

    Examples:
        >>> Elector(redis, "scheduler").health().problems
        ('the elector is not running',)
    """

    live: bool
    ready: bool
    leading: bool
    campaigning: bool
    problems: tuple[str, ...]

    def as_dict(self) -> dict[str, bool | tuple[str, ...]]:
        """Return the fields, for a JSON response."""
        return asdict(self)
