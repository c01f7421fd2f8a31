"""The names of a scheduler's jobs: a record with one on each line, for readers that don't have the jobs' code."""

from collections.abc import Callable

from aioelect._core import timing
from aioelect._core.records import update_record
from aioelect._core.settings import Settings
from aioelect._core.store import RecordStore


class Index:
    """Reads and changes that record."""

    def __init__(self, settings: Settings, store: RecordStore) -> None:
        self._store = store
        self._name = f"jobs:{settings.name}"
        self._timeout = timing.request_timeout(settings.ttl)

    async def read(self) -> set[str]:
        """Return the names."""
        return _names(await self._store.read_record(self._name, timeout=self._timeout))

    async def update(self, change: Callable[[set[str]], set[str]]) -> None:
        """Replace the names by `change(names)`."""
        await update_record(self._store, self._name, lambda text: _text(change(_names(text))), timeout=self._timeout)


def _names(text: str | None) -> set[str]:
    return set((text or "").split("\n")) - {""}


def _text(names: set[str]) -> str:
    return "\n".join(sorted(names)) + "\n"
