"""Run `aioelect demo`, and draw the README's timeline from its output.

This needs matplotlib, which is in the `bench` dependency group:

    .venv-bench/bin/python scripts/timeline.py
"""

import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from matplotlib import rc_context
from matplotlib.axes import Axes
from matplotlib.figure import Figure

OUTPUT = Path(__file__).resolve().parent.parent / "docs/timeline.svg"
EVENT = re.compile(r"^ *(\d+\.\d+) s  .  (.+)$", re.MULTILINE)

# The background is transparent, so each colour must be readable on both white and black.
GREY, TEAL, RED = "#737b85", "#0f8b7f", "#e5484d"
STYLE = {
    "font.family": "sans-serif",
    "font.sans-serif": ["Helvetica", "Arial", "Liberation Sans", "DejaVu Sans"],
    "font.size": 11,
    "svg.fonttype": "none",
    "svg.hashsalt": "timeline",
    **dict.fromkeys(["text.color", "axes.edgecolor", "xtick.color", "ytick.color"], GREY),
}


class Event(NamedTuple):
    """A line of the demo's output. `at` is in seconds since the start of the step."""

    at: float
    text: str


def run_demo() -> tuple[list[Event], list[Event]]:
    """Return the events of the election (steps 1 to 4) and of the fenced write (step 6)."""
    command = [str(Path(sys.executable).with_name("aioelect")), "demo"]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout  # noqa: S603
    if "machine is busy" in output:
        sys.exit("The demo had to repeat a step. Run this script again when the machine is idle.")
    election, _, fenced = re.split(r"^[56]  .+$", output, flags=re.MULTILINE)
    return parse(election), parse(fenced)


def parse(output: str) -> list[Event]:
    """Return the events in a part of the demo's output."""
    return [Event(float(at), text) for at, text in EVENT.findall(output)]


def find(events: list[Event], text: str) -> list[Event]:
    """Return the events that contain a text."""
    return [event for event in events if text in event.text]


def draw_election(axes: Axes, events: list[Event]) -> None:
    """Draw a restart of Redis, and three leaders in a row: the first is shut down, and the second is killed."""
    first, again, second, third = find(events, "is the leader")
    (sigterm,), (sigkill,), (deposed, stopped) = (find(events, text) for text in ("SIGTERM", "SIGKILL", "has stopped"))
    down, up = find(events, "the server is")
    end = events[-1].at
    # Any of the demo's processes may win first, so the rows are named in the order in which they lead.
    set_up(axes, "Leader election, with a ttl of 3 s", ["process A", "process B", "process C", "Redis"], end)

    for row, (elected, until) in enumerate([(first, deposed.at), (second, sigkill.at), (third, end)]):
        axes.plot([0, elected.at], [row, row], color=GREY, linestyle=":", linewidth=1.2)
        bar(axes, row, elected.at, until, "leader")
    bar(axes, 0, again.at, stopped.at, "re-elected")
    axes.plot([again.at, again.at], [-0.36, 0.36], color="white", linewidth=1)
    axes.axvspan(down.at, up.at, color=RED, alpha=0.2, linewidth=0)
    mark(axes, 3, up.at, "X", RED, "restarts empty: the followers wait for the leader to stop")
    mark(axes, 0, sigterm.at, "o", GREY, f"SIGTERM: handover in {(second.at - sigterm.at) * 1000:.0f} ms")
    mark(axes, 1, sigkill.at, "X", RED, f"kill -9: takeover in {third.at - sigkill.at:.1f} s")


def draw_late_write(axes: Axes, events: list[Event]) -> None:
    """Draw a holder that is paused, and whose write is rejected after it resumes."""
    first, second = find(events, "acquired the lock")
    (paused,) = find(events, "SIGSTOP")
    (resumed,) = find(events, "SIGCONT")
    (accepted,) = find(events, "qty = 95: 1 row")
    (rejected,) = find(events, "qty = 120: 0 rows")
    set_up(axes, "A fenced lock, with a ttl of 0.3 s", ["process A", "process B"], 1.45 * rejected.at)

    bar(axes, 0, first.at, paused.at, "holds the lock")
    bar(axes, 0, paused.at, resumed.at, "paused, and its lock expires", filled=False)
    mark(axes, 0, rejected.at, "X", RED, "late write is rejected")
    axes.plot([paused.at, second.at], [1, 1], color=GREY, linestyle=":", linewidth=1.2)
    mark(axes, 1, accepted.at, "o", TEAL, "acquires the lock with a higher token, and writes")


def set_up(axes: Axes, title: str, rows: list[str], end: float) -> None:
    """Label the rows, on a time axis from 0 to `end` seconds."""
    axes.set_title(title, loc="left", fontsize=12, fontweight="bold")
    axes.set(xlim=(0, end), ylim=(len(rows) - 0.4, -0.5))
    axes.set_yticks(range(len(rows)), rows)
    axes.tick_params(axis="y", length=0)
    axes.tick_params(axis="x", labelsize=9)
    axes.xaxis.set_major_formatter("{x:g} s")
    axes.spines[["left", "right", "top"]].set_visible(False)


def bar(axes: Axes, row: int, start: float, end: float, label: str, *, filled: bool = True) -> None:
    """Draw a labelled period."""
    axes.barh(row, end - start, left=start, height=0.72, color=TEAL if filled else GREY, alpha=1 if filled else 0.16)
    axes.text((start + end) / 2, row, label, ha="center", va="center_baseline", color="white" if filled else GREY)


def mark(axes: Axes, row: int, at: float, marker: str, color: str, label: str) -> None:
    """Draw a moment, with its label on the right."""
    axes.plot(at, row, marker=marker, color=color, markersize=11, markeredgecolor="white", markeredgewidth=0.8)
    axes.annotate(label, (at, row), xytext=(10, 0), textcoords="offset points", va="center_baseline", color=color)


def main() -> None:
    """Write the picture."""
    election, late_write = run_demo()
    with rc_context(STYLE):
        figure = Figure(figsize=(8.4, 3.6), layout="constrained")
        top, bottom = figure.subplots(2, height_ratios=[4, 2], gridspec_kw={"hspace": 0.12})
        draw_election(top, election)
        draw_late_write(bottom, late_write)
        figure.savefig(OUTPUT, transparent=True, metadata={"Date": None})


if __name__ == "__main__":
    main()
