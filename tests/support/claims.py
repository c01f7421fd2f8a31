"""Claims for tests that send single requests to a store."""

import secrets

from aioelect.stores.abc import Claim


def new_claim(name: str = "a", ttl: float = 300, identity: str = "pod") -> Claim:
    """Return a claim with a new owner and a new waiter. By default, it outlasts the test."""
    return Claim(name, secrets.token_hex(16), ttl, identity, secrets.token_hex(8))
