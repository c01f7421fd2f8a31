"""An elector for threads."""

import atexit
import os
from collections.abc import Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Self

from aioelect._core.settings import TokenSource
from aioelect._election import elector as _elector
from aioelect._util.log import logger
from aioelect._util.validation import Duration
from aioelect.blocking._clients import BlockingStoreLike, async_store
from aioelect.blocking._loop import background_loop
from aioelect.blocking._term import Term
from aioelect.events import Listener
from aioelect.health import Health

_started: dict["Elector", str] = {}  # by `start()` since the last fork, with their names


def _warn_of_fork() -> None:
    """Warn only once, in the parent: the fork may be harmless, like those of a process pool."""
    while _started:
        _, name = _started.popitem()
        logger.warning(
            "%s: this process has forked; it keeps campaigning, and its children don't. If they should, as with "
            "gunicorn --preload, call start() only after the fork",
            name,
        )


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_parent=_warn_of_fork, after_in_child=_started.clear)


class Elector:
    """Tells you whether this process leads. It campaigns during a `with` block, or from `start()` to `stop()`.

    Args:
        store: as for `blocking.FencedLock`.
        name, ttl, metadata, identity, prefix, tokens, listeners: as for `aioelect.Elector`.

    Raises:
        ConfigurationError: if an argument is invalid.

    Examples:
        >>> import time
        >>> from aioelect import blocking
        >>> def main() -> None:
        ...     with blocking.Elector("redis://localhost", "scheduler") as elector:
        ...         while True:
        ...             if term := elector.term:
        ...                 print("leading with token", term.token)
        ...             time.sleep(5)
    """

    def __init__(
        self,
        store: BlockingStoreLike,
        name: str,
        *,
        ttl: Duration = 15.0,
        metadata: Mapping[str, str] | None = None,
        identity: str | None = None,
        prefix: str | None = None,
        tokens: TokenSource | None = None,
        listeners: Sequence[Listener] | None = None,
    ) -> None:
        self._name = name
        self._make = partial(
            _elector.Elector,
            async_store(store),
            name,
            ttl=ttl,
            metadata=metadata,
            identity=identity,
            prefix=prefix,
            tokens=tokens,
            listeners=listeners,
        )
        self._elector = self._make()
        self._started_in: int | None = None  # a process id

    @property
    def is_leader(self) -> bool:
        """True while this process has a valid term. It reads only the local clock."""
        return self.term is not None

    @property
    def term(self) -> Term | None:
        """The current term, or None while this process doesn't lead."""
        self._notice_fork()
        term = self._elector.term
        return Term(term) if term else None

    def health(self) -> Health:
        """Return the state for liveness and readiness probes. It does no I/O, and any thread may call it.

        In a forked child, an elector that the parent started is reported as not running.
        """
        self._notice_fork()
        return self._elector.health()

    def start(self) -> None:
        """Campaign until `stop()` or the end of the process. This doesn't wait to be elected.

        Raises:
            UsageError: the elector is already running.
        """
        self.__enter__()
        atexit.register(self.stop)
        _started[self] = self._name

    def stop(self) -> None:
        """Stop campaigning, and resign. It waits up to 2 s for the store, and is safe to repeat."""
        atexit.unregister(self.stop)
        _started.pop(self, None)
        self.__exit__(None, None, None)

    def __enter__(self) -> Self:
        self._notice_fork()
        background_loop().check_can_run()
        background_loop().submit(self._elector.__aenter__()).result()
        self._started_in = os.getpid()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._started_in == os.getpid():
            self._started_in = None
            loop = background_loop()
            stopped = loop.submit(self._elector.__aexit__(exc_type, exc, traceback))
            if loop.can_wait():
                stopped.result()

    def _notice_fork(self) -> None:
        if self._started_in not in (None, os.getpid()):
            self._elector, self._started_in = self._make(), None
            logger.warning(
                "%s: the elector was started before a fork, so the parent process campaigns instead of this one: call "
                "start() only after the fork, such as in gunicorn's post_worker_init hook",
                self._name,
            )
