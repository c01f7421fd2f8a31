"""The rules that tell the fault proxy which commands to delay, hold, drop or cut."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, Protocol, Self

from support.wait import eventually

Direction = Literal["request", "reply"]


@dataclass(frozen=True)
class Command:
    """A command or Pub/Sub message that the proxy has seen, with its connection number and arrival time."""

    args: tuple[bytes, ...]
    connection: int
    at: float = field(default_factory=time.monotonic)

    @property
    def name(self) -> str:
        """The command name in upper case."""
        return self.args[0].decode(errors="replace").upper()


Match = str | Callable[[Command], bool] | None


class Switchboard(Protocol):
    """The part of `Proxy` that a rule uses."""

    rules: "list[Rule]"

    def run(self, act: Callable[[], object]) -> None:
        """Call a function in the proxy's event loop."""


class Rule:
    """An action that is applied to matching commands. Create rules with `Proxy.request` and `Proxy.reply`."""

    def __init__(
        self,
        proxy: Switchboard,
        direction: Direction,
        match: Match,
        nth: int,
        times: int | None,
        connection: int | None,
    ):
        self._proxy, self._direction, self._match, self._connection = proxy, direction, match, connection
        self._first, self._last = nth, None if times is None else nth + times - 1
        self._matched = 0
        self._released = asyncio.Event()
        self.action: Literal["delay", "hold", "drop", "cut"] = "hold"
        self.seconds = 0.0
        self.reset = False
        self.hits: list[Command] = []

    def delay(self, seconds: float) -> Self:
        """Forward the frame after a delay of `seconds`."""
        self.action, self.seconds = "delay", seconds
        return self._install()

    def hold(self) -> Self:
        """Hold the frame until `release()` is called."""
        self.action = "hold"
        return self._install()

    def drop(self) -> Self:
        """Discard the frame, and keep the connection open."""
        self.action = "drop"
        return self._install()

    def cut(self, *, reset: bool = False) -> Self:
        """Close the connection instead of forwarding the frame. With `reset`, send a TCP RST."""
        self.action, self.reset = "cut", reset
        return self._install()

    def release(self) -> None:
        """Forward the held frames, and stop holding later frames."""
        self._proxy.run(self._released.set)

    def remove(self) -> None:
        """Remove the rule, and forward any frames that it holds."""
        self.release()
        self._proxy.run(lambda: self._proxy.rules.remove(self) if self in self._proxy.rules else None)

    async def reached(self, times: int = 1, timeout: float = 5.0) -> Command:
        """Wait until the rule has been applied `times` times, and return the command of that application."""
        await eventually(lambda: len(self.hits) >= times, timeout)
        return self.hits[times - 1]

    async def wait_released(self) -> None:
        """Wait until `release()` is called. Only the proxy calls this."""
        await self._released.wait()

    def takes(self, direction: Direction, command: Command) -> bool:
        """Count the command if it matches, and return whether the rule applies to it. Only the proxy calls this."""
        if direction != self._direction or self._connection not in (None, command.connection):
            return False
        if isinstance(self._match, str) and command.name != self._match.upper():
            return False
        if callable(self._match) and not self._match(command):
            return False
        self._matched += 1
        if self._matched < self._first or (self._last is not None and self._matched > self._last):
            return False
        self.hits.append(command)
        return True

    def _install(self) -> Self:
        self._proxy.run(lambda: self._proxy.rules.append(self))
        return self
