"""The demo's output: plain lines everywhere, colours and a live table where the terminal supports them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.live import Live
from rich.text import Text

from aioelect.cli.demo.processes import Line

COLOURS = {"A": "cyan", "B": "magenta", "C": "yellow"}


def ms(seconds: float) -> str:
    """Format a duration for people."""
    return f"{seconds * 1000:.1f} ms" if seconds < 0.1 else f"{seconds:.2f} s"


class Screen:
    """Prints everything that the demo shows."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self.zero = 0.0
        """The instant from which the times of events are counted."""
        self._table: dict[str, Line] = {}  # the last known state of each worker

    def say(self, *parts: str | tuple[str, str]) -> None:
        """Print a line of parts, each with or without a style. The terminal wraps long lines, not rich."""
        text = Text.assemble(*parts)
        text.rstrip()
        self._console.print(text, soft_wrap=True)

    def step(self, number: str, title: str, note: str = "") -> None:
        """Print the heading of a step."""
        self.say()
        self.say((f"{number}  ", "bold blue"), (title, "bold"))
        self.note(note)

    def note(self, text: str) -> None:
        """Print an explanation."""
        for line in text.splitlines():
            self.say((f"   {line}", "dim"))

    def pair(self, label: str, value: str, meaning: str) -> None:
        """Print a line of the summary."""
        self.say((f"   {label:<24}", "bold"), (f"{value:<12}" if value else "", "green"), (meaning, "dim"))

    def verdict(self, text: str, *, good: bool) -> None:
        """Print what a step has shown, or failed to show."""
        signs = "✓✗" if self._console.encoding.lower().startswith("utf") else ("ok:", "NOT SHOWN:")
        self.say((f" {signs[not good]} {text}", "bold green" if good else "bold red"))

    def event(self, at: float, text: str, style: str = "bold red", who: str = "") -> None:
        """Print an event and its time. Without `who`, the demo itself caused it."""
        self.say((f"{max(0.0, at - self.zero):9.3f} s  ", "dim"), (f"{who:<6}", COLOURS.get(who, "")), (text, style))

    def show_report(self, line: Line) -> None:
        """Print what a process reported, and update the table."""
        who, event = line["who"], line["event"]
        style = "bold" if event in ("elected", "wrote") else ""
        if event == "wrote" and not line["valid"]:
            style = "bold red" if line["rows"] else "bold green"  # red: a stale write stands; green: it was refused
        if line.get("text"):
            self.event(line["at"], line["text"], style, who)
        if event == "status":
            self._table[who] = {"role": "LEADS" if line["leads"] else "waits", "token": "", "left": 0.0, **line}
        elif event == "ended" and who in self._table:
            # Nobody releases the claim of a killed process, so keep its time left.
            self._table[who] |= (
                {"role": "killed", "token": ""} if line["code"] else {"role": "ended", "token": "", "left": 0.0}
            )

    @contextmanager
    def table(self) -> Iterator[None]:
        """Print the table of the workers after the block. On a terminal, also show it live during the block."""
        # Ask the file, not rich: with FORCE_COLOR, a file or a CI log gets colours, but must not get a live table.
        if self._console.file.isatty():
            try:
                with Live(get_renderable=self._draw, console=self._console, transient=True, refresh_per_second=10):
                    yield
            finally:
                self._console.show_cursor()  # Live doesn't do it if Ctrl-C comes while it starts
        else:
            yield
        self._console.print(self._draw())

    def _draw(self) -> Text:
        text = Text("\n", no_wrap=True, overflow="crop")
        text.append(f"   {'process':<9}{'pid':>8}  {'role':<8}{'token':<18}{'time left':>10}\n", "underline dim")
        for who, row in sorted(self._table.items()):
            left = row["at"] + row["left"] - time.monotonic()
            cells = f"{row['pid']:>8}  {row['role']:<8}{row['token']:<18}{f'{left:.2f} s' if left > 0 else '':>10}"
            style = {"LEADS": "bold green", "waits": ""}.get(row["role"], "dim")
            text.append(f"   {who:<9}", COLOURS[who])
            text.append(cells.rstrip() + "\n", style)
        return text
