"""A single renewal, for the tests of a store."""

from aioelect import Term
from aioelect._term import lifecycle_of


async def renew_once(term: Term) -> None:
    """Send one renewal. `term.renew()` would retry, and so hide a failure of the store."""
    await lifecycle_of(term).renew()
