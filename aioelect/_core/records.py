"""Reading and changing the records of a store."""

from collections.abc import Callable

from aioelect._core.store import RecordStore, Store
from aioelect.errors import ConfigurationError


def record_store(store: Store, feature: str) -> RecordStore:
    """Return the store, or refuse a feature that needs records."""
    if not isinstance(store, RecordStore):
        message = f"{feature} needs a store that keeps records, and {type(store).__name__} doesn't"
        raise ConfigurationError(f"{message}: use Redis, PostgresStore, EtcdStore or KubernetesStore", reason="store")
    return store


async def update_record(store: RecordStore, name: str, change: Callable[[str | None], str], *, timeout: float) -> str:
    """Replace a record by `change(record)`, starting over if somebody else writes in between. Return the new one."""
    while True:
        old = await store.read_record(name, timeout=timeout)
        new = change(old)
        if new == old or await store.write_record(name, new, expected=old, timeout=timeout):
            return new
