"""`run()`, `running()` and `stop()`, as electors, partitions and schedulers share them."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager

from aioelect._core.cancel import Canceller
from aioelect._util.log import logger
from aioelect._util.tasks import join, spawn
from aioelect.errors import ConfigurationError, StoreError

_GRACE = 1.0  # if a driver swallows the activity's cancellation, it is repeated after this; the work sees only one


class Runner:
    """Runs one activity at a time. Its `stop` function lets the job in hand finish; cancelling it doesn't."""

    def __init__(self, name: str) -> None:
        self.error: Exception | None = None  # what has ended the activity in the background
        self._name = name
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stop: Callable[[], None] = lambda: None
        self._stopped_in: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def is_active(self) -> bool:
        """True while the activity runs."""
        loop = self._loop
        return loop is not None and not loop.is_closed()

    def stop(self) -> None:
        """Stop the activity, and any later one in this event loop: a signal may come just before the start."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            loop = None
        if loop is None or (self.is_active and loop is not self._loop):
            message = "stop() was called outside its event loop: pass it to loop.call_soon_threadsafe()"
            raise ConfigurationError(message, name=self._name, reason="loop")
        self._stopped_in = loop
        if self.is_active:
            self._stop()

    @contextmanager
    def active(self, stop: Callable[[], None]) -> Iterator[None]:
        """Mark the time in which an activity runs."""
        if self.is_active:
            raise ConfigurationError(f"{self._name!r} is already running: make another object", name=self._name)
        self._loop, self._stop, self.error = asyncio.get_running_loop(), stop, None
        if self._stopped_in is self._loop:
            stop()
        try:
            yield
        finally:
            self._loop = None

    def start(self, activity: Callable[[], Awaitable[object]], stop: Callable[[], None]) -> asyncio.Task[None]:
        """Run an activity in the background. No scope stays open, so another task may call `leave()`."""
        stack = ExitStack()
        stack.enter_context(self.active(stop))
        self._task = spawn(self._run(activity))
        self._task.add_done_callback(lambda _: stack.close())
        return self._task

    async def leave(self, error: BaseException | None) -> None:
        """Stop the background activity and wait for it. `error` is what the caller's block has raised."""
        assert self._task is not None
        task, self._task = self._task, None
        if isinstance(error, Exception | None):
            self._stop()
        else:  # without `stop`, or the work would begin its clean-up just before the cancellation hits it
            Canceller(task).start(_GRACE)
        await join(task, on_cancel=task.cancel)
        # A store's refusal was logged when it happened, and should not fail the application's shutdown.
        if error is None and self.error and not isinstance(self.error, StoreError):
            raise self.error

    def leaving(self) -> AsyncExitStack:
        """Return a context manager that calls `leave()` at its end."""
        stack = AsyncExitStack()
        stack.push_async_exit(lambda _type, error, _traceback: self.leave(error))
        return stack

    async def _run(self, activity: Callable[[], Awaitable[object]]) -> None:
        try:
            await activity()
        except Exception as error:
            self.error = error
            logger.exception("%s: this instance has stopped taking part", self._name)
