"""Records that list names, one on each line, so that a process without the jobs' code can find schedulers and jobs."""

import logging
from collections.abc import Callable

from aioelect._arguments import StoreLike, make_context
from aioelect._core.names import check_name
from aioelect._services.records import Records
from aioelect._util.log import log_throttled
from aioelect.errors import ConfigurationError
from aioelect.scheduler._record import record_name


class Index:
    """The names of a scheduler's jobs, or, if `scheduler` is None, of all schedulers that have used the store."""

    def __init__(self, records: Records, scheduler: str | None) -> None:
        self._records = records
        self._scheduler = scheduler
        self._record = "schedulers" if scheduler is None else f"jobs:{scheduler}"

    async def read(self) -> set[str]:
        """Return the names."""
        return self._decode(await self._records.read(self._record))

    async def update(self, change: Callable[[set[str]], set[str]]) -> None:
        """Replace the names with `change(names)`."""
        await self._records.update(self._record, lambda text: "\n".join(sorted(change(self._decode(text)))) + "\n")

    def _decode(self, text: str | None) -> set[str]:
        lines = set((text or "").split("\n")) - {""}
        names = set(filter(self._is_valid, lines))
        if names != lines:
            message = "the record %r is corrupt, so some jobs may not be listed until their instances have repaired it"
            log_throttled(self._records, "corrupt", logging.WARNING, message, self._record)
        return names

    def _is_valid(self, name: str) -> bool:
        try:
            return bool(record_name(self._scheduler, name) if self._scheduler else check_name(name))
        except ConfigurationError:
            return False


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
    records = Records(make_context(store, "schedulers", "job", ttl=15, prefix=prefix), "Scheduler")
    names = sorted(await Index(records, None).read())
    return [name for name in names if await Index(records, name).read()]
