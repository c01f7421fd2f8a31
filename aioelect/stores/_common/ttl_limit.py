"""The upper limit of the ttl on stores that don't suit long leases."""

from aioelect._core import timing
from aioelect._util import validation


def reject_long_ttl(ttl: float, server: str) -> None:
    """Raise ConfigurationError if the ttl is longer than 24 hours."""
    if ttl > timing.MAX_TTL:
        expected = f"at most 24 hours on {server}; for a longer lease, use RedisStore, PostgresStore or MysqlStore"
        raise validation.invalid_argument("ttl", ttl, expected)
