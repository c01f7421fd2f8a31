"""The demo's child processes. They read their settings from stdin, and report in lines of JSON."""

import asyncio
import json
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import NamedTuple

import click

from aioelect.testing._workspace import Workspace

_TIMEOUT = 60.0
_COLOURS = {"A": "cyan", "B": "magenta", "C": "yellow"}


class StepFailed(click.ClickException):
    """A step of the demo didn't go as it should."""


class Report(NamedTuple):
    """What a process has said. `at` is from `time.monotonic()`, which all processes share."""

    who: str
    event: str
    at: float
    text: str = ""
    token: int = 0


def report(event: str, text: str = "", token: int = 0) -> None:
    """In a child: report to the demo."""
    click.echo(json.dumps([event, time.monotonic(), text, token]))


def run(main: Callable[..., Coroutine[None, None, None]]) -> None:
    """In a child: wait for the settings, and run `main` with them."""
    report("ready")
    asyncio.run(main(**json.loads(sys.stdin.readline())))


class Processes:
    """Processes that run the same module. Each is named by a letter, and ends with the workspace."""

    def __init__(self, module: str, letters: str, workspace: Workspace) -> None:
        self._workspace = workspace
        self._reports: list[Report] = []
        self._incoming: queue.Queue[Report] = queue.Queue()
        self._processes = {who: self._start(module, who) for who in letters}
        for who in letters:
            self.wait_for("ready", who)
        self._began = time.monotonic()

    def send(self, who: str, **settings: object) -> None:
        """Write a line to a process."""
        stdin = self._processes[who].stdin
        assert stdin is not None
        with suppress(BrokenPipeError):  # `wait_for` reports its end
            stdin.write(json.dumps(settings).encode() + b"\n")

    def send_signal(self, who: str, number: signal.Signals) -> float:
        """Signal a process, and return the time just before."""
        sent_at = time.monotonic()
        self._processes[who].send_signal(number)
        self._print(sent_at, " ", click.style(f"{number.name} to {who}", fg="red", bold=True))
        return sent_at

    def wait_for(self, event: str, letters: str, *, since: float = 0.0) -> Report:
        """Print reports until one of these processes has reported the event."""
        give_up_at = time.monotonic() + _TIMEOUT
        with suppress(queue.Empty):
            while True:
                for found in self._reports:
                    if found.event == event and found.who in letters and found.at >= since:
                        return found
                if set(letters) <= self.who_reported("ended"):
                    break
                new = self._incoming.get(timeout=max(0.0, give_up_at - time.monotonic()))
                self._reports.append(new)
                if new.text:
                    self._print(new.at, new.who, new.text)
        logs = "".join((self._workspace.folder / f"{who}.log").read_text()[-500:] for who in letters)
        raise StepFailed(f"{', '.join(letters)} never reported {event!r}\n{logs}".strip())

    def who_reported(self, event: str) -> set[str]:
        """Return the processes that have reported an event so far."""
        return {found.who for found in self._reports if found.event == event}

    def _start(self, module: str, who: str) -> subprocess.Popen[bytes]:
        with (self._workspace.folder / f"{who}.log").open("wb") as log:
            process = subprocess.Popen(  # noqa: S603
                [sys.executable, "-P", "-m", f"aioelect.cli.demo.{module}"],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                process_group=self._workspace.group,
            )
        threading.Thread(target=self._listen, args=(who, process)).start()
        return process

    def _listen(self, who: str, process: subprocess.Popen[bytes]) -> None:
        for line in process.stdout or ():
            self._incoming.put(Report(who, *json.loads(line)))
        process.wait()
        self._incoming.put(Report(who, "ended", time.monotonic()))

    def _print(self, at: float, who: str, text: str) -> None:
        seconds = click.style(f"{at - self._began:9.3f} s", dim=True)
        click.echo(f"{seconds}  {click.style(who, fg=_COLOURS.get(who), bold=True)}  {text}")
