"""Records that list names, one on each line, so that a process without the jobs' code can find schedulers and jobs."""

from collections.abc import Callable

from aioelect._arguments import StoreLike, make_settings
from aioelect._core.records import Records
from aioelect._core.settings import Settings


class Index:
    """A set of names that is stored in one record."""

    def __init__(self, settings: Settings, record: str) -> None:
        self._records = Records(settings, "Scheduler")
        self._record = record

    async def read(self) -> set[str]:
        """Return the names."""
        return _decode(await self._records.read(self._record))

    async def update(self, change: Callable[[set[str]], set[str]]) -> None:
        """Replace the names with `change(names)`."""
        await self._records.update(self._record, lambda text: _encode(change(_decode(text))))


def job_index(settings: Settings, scheduler: str) -> Index:
    """Return the index of a scheduler's jobs."""
    return Index(settings, f"jobs:{scheduler}")


def scheduler_index(settings: Settings) -> Index:
    """Return the index of all schedulers that have used the store."""
    return Index(settings, "schedulers")


async def list_schedulers(store: StoreLike, *, prefix: str | None = None) -> list[str]:
    """Return the sorted names of the schedulers that have jobs in a store, whether or not they are running.

    This only reads, so cancelling it leaves nothing behind.

    Args:
        store, prefix: as for `Scheduler`.

    Raises:
        ConfigurationError: an argument is invalid, or the store doesn't support records.
        StoreError: the store didn't respond, or rejected the request.

    Examples:
        >>> from aioelect.scheduler import list_schedulers
        >>> await list_schedulers(redis, prefix="unused")
        []
    """
    settings = make_settings(store, "schedulers", "job", ttl=15, prefix=prefix)
    names = sorted(await scheduler_index(settings).read())
    return [name for name in names if await job_index(settings, name).read()]


def _decode(text: str | None) -> set[str]:
    return set((text or "").split("\n")) - {""}


def _encode(names: set[str]) -> str:
    return "\n".join(sorted(names)) + "\n"
