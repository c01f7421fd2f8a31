"""`SqliteStore`, which turns each call into a `Request` for the thread that accesses the file."""

import asyncio
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

from aioelect._core.store import Claim, Finding, Granted, Held, Hint, Holder, Locking
from aioelect._util import clock, validation
from aioelect._util.log import logger
from aioelect._util.passwords import masked
from aioelect.errors import StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.sqlite import diagnosis
from aioelect.stores.sqlite.database import Request, Write
from aioelect.stores.sqlite.worker import Worker

_PERMIT_NAME = re.compile(r"(.*)#(0|[1-9][0-9]{0,8})")


class _Locks:
    """Sends the requests for a lock or, if `permits` is given, for any permit of a semaphore."""

    def __init__(self, workers: PerLoop[Worker], permits: int | None = None) -> None:
        self._workers = workers
        self._permits = permits

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        request = self._request("acquire", claim)._replace(queue=queue)
        match await self._call(request, timeout):
            case [True, token, permit]:
                return Granted(token, permit if self._permits else 0)
            case reply:
                _, expires, identity = reply
                return Held(_remaining(expires), identity)

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        return bool(await self._call(self._request("renew", claim), timeout))

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        return bool(await self._call(self._request("release", claim)._replace(again=again, keep=keep), timeout))

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        return self._watch(Request("next_chance" if waiter else "terms", *self._rows(name), waiter), hint)

    def _request(self, action: Write, claim: Claim) -> Request:
        rows = self._rows(claim.name)
        return Request(action, *rows, claim.waiter, claim.owner, claim.ttl, claim.identity, claim.metadata)

    def _rows(self, name: str) -> tuple[str, int, int]:
        """Return the name, the first permit and the last permit that select this lock's rows in the `locks` table.

        A semaphore covers all its permits, a name like "api#2" covers one permit, and a plain lock uses -1 for both.
        """
        if self._permits:
            return name, 0, self._permits - 1
        if found := _PERMIT_NAME.fullmatch(name):
            return found[1], int(found[2]), int(found[2])
        return name, -1, -1

    async def _call(self, request: Request, timeout: float) -> Any:
        with self._workers.use() as worker:
            return await worker.call(request, timeout)

    @contextmanager
    def _watch(self, request: Request, hint: Hint) -> Iterator[None]:
        with self._workers.use() as worker, worker.watch(request, hint):
            yield


class SqliteStore(_Locks):
    """Stores locks and records in a SQLite file, for several processes on one machine. It needs no server or extra.

    Only processes that open the same file exclude each other. If each container or host has its own file, each of them
    elects its own leader, and no error is raised. Network file systems are not supported.

    The file is created by the first write. Each event loop that uses the store starts one thread, which exits when
    it is idle.

    Args:
        path: a file that only aioelect uses, in a directory that exists and is writable. A relative path is resolved
            immediately, and the result is logged at level INFO.

    Raises:
        ConfigurationError: If `path` is not a file path. If the file can't be used, the first request raises
            `StoreRejected`.

    Examples:
        >>> store = SqliteStore("/var/lib/shop/locks.db")
        >>> elector = Elector(store, "scheduler")
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        _check_path(path)
        self._path = Path(path).absolute()
        if not Path(path).is_absolute():
            logger.info("the SQLite store %s is at %s; all instances must use this file", path, self._path)
        super().__init__(PerLoop(partial(Worker, self._path), Worker.aclose))

    def __repr__(self) -> str:
        return f"<SqliteStore {self._path}>"

    @property
    def path(self) -> Path:
        """The absolute path of the file."""
        return self._path

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        reply = await self._call(Request("holder", *self._rows(name)), timeout)
        if reply is None:
            return None
        identity, token, expires, metadata, since = reply
        return Holder(identity, token, _remaining(expires), metadata, datetime.fromtimestamp(since / 1e6, UTC))

    async def aclose(self) -> None:
        await self._workers.aclose()

    def any_permit(self, permits: int) -> Locking:
        return _Locks(self._workers, permits)

    async def names(self, *, timeout: float) -> Sequence[str]:
        return list(await self._call(Request("names"), timeout))

    async def waiters(self, name: str, *, timeout: float) -> Sequence[str | None]:
        return list(await self._call(Request("waiters", *self._rows(name)), timeout))

    async def diagnose(self, *, timeout: float) -> Sequence[Finding]:
        """Check the type of the file system, the journal mode, and this user's permissions."""
        try:
            return await asyncio.wait_for(asyncio.to_thread(diagnosis.diagnose, self._path), timeout)
        except TimeoutError:
            message = f"the file system of {self._path} didn't respond within {timeout:.3g} s"
            raise StoreUnavailable(message, reason="timeout") from None

    async def force_release(self, name: str, token: int, *, timeout: float) -> bool:
        return bool(await self._call(Request("force_release", *self._rows(name), token=token), timeout))

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        value: str | None = await self._call(Request("read_record", name), timeout)
        return value

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        return bool(await self._call(Request("write_record", name, value=value, expected=expected), timeout))

    def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
        return self._watch(Request("read_record", name), hint)


def _check_path(path: object) -> None:
    if not isinstance(path, (str, os.PathLike)) or not re.fullmatch(r"(?!:memory:|[\w+]+://)[^\0]+", str(path)):
        expected = "the path of a file, such as '/var/lib/shop/locks.db'"
        raise validation.invalid_argument("path", masked(str(path)), expected)


def _remaining(expires: float) -> float:
    return max(0.0, expires - clock.now())
