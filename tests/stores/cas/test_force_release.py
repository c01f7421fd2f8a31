"""Forced release of a lock that another instance holds."""

import pytest

from aioelect import FencedLock, LeaseLost
from aioelect.stores import ForceReleaseStore

pytestmark = [pytest.mark.full, pytest.mark.parametrize("kind", ["kubernetes", "zookeeper", "consul"])]


async def test_only_the_current_token_releases_the_lock(store: ForceReleaseStore) -> None:
    async with FencedLock(store, "a", ttl=100) as earlier:
        pass
    with pytest.raises(LeaseLost):
        async with FencedLock(store, "a", ttl=100) as term:
            assert not await store.force_release("a", earlier.token, timeout=10)
            assert await store.force_release("a", term.token, timeout=10)
            assert await store.holder("a", timeout=10) is None
            await term.renew()
