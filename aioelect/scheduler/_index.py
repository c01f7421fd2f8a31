"""The names of a scheduler's jobs: a record with one on each line, for readers that don't have the jobs' code."""

from collections.abc import Callable

from aioelect._core.records import Records
from aioelect._core.settings import Settings


class Index:
    """Reads and changes that record."""

    def __init__(self, settings: Settings) -> None:
        self._records = Records(settings, "Scheduler")
        self._name = f"jobs:{settings.name}"

    async def read(self) -> set[str]:
        """Return the names."""
        return _names(await self._records.read(self._name))

    async def update(self, change: Callable[[set[str]], set[str]]) -> None:
        """Replace the names by `change(names)`."""
        await self._records.update(self._name, lambda text: _text(change(_names(text))))


def _names(text: str | None) -> set[str]:
    return set((text or "").split("\n")) - {""}


def _text(names: set[str]) -> str:
    return "\n".join(sorted(names)) + "\n"
