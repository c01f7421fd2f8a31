"""`Poller`: a loop that reads from the store, and then sleeps until a hint or a timer wakes it."""

from collections.abc import Awaitable, Callable

from aioelect._core.retry import Retry
from aioelect._util.cancel import Interrupter
from aioelect._util.tasks import Alarm
from aioelect.errors import StoreError

Step = Callable[[], Awaitable[float]]
"""Reads from the store, acts on the result, and returns the seconds until it should be called again."""

_GRACE = 1.0  # seconds after which a step is cancelled again, in case a driver swallowed the cancellation


class Poller:
    """Calls a step immediately, and then whenever it is due or woken. It backs off after a store error."""

    def __init__(self, retry: Retry) -> None:
        self.retry = retry
        self._interrupter = Interrupter(_GRACE)
        self._alarm = Alarm()
        self._alarm.wake_within(0)

    def wake(self, within: float = 0.0) -> None:
        """Call the step within this many seconds. Pass this method to the store as the hint of a watch."""
        self._alarm.wake_within(within)

    def stop(self) -> None:
        """Make `run()` return, and cancel the step if it is running."""
        self._interrupter.stop()

    async def run(self, step: Step) -> None:
        """Poll until `stop()`."""
        with self._interrupter.interruptible():
            while not self._interrupter.stopped:
                await self.poll(step)

    async def poll(self, step: Step) -> None:
        """Sleep until the step is due, and call it once."""
        await self._alarm.sleep()
        try:
            self.wake(await step())
        except StoreError as error:
            self.wake(self.retry.failed(error))
        else:
            self.retry.succeeded()
