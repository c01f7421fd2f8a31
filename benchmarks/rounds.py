"""Paired rounds, which tell a real difference between two libraries from the noise of the machine."""

import random
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import TypeVar

from benchmarks.harness import percentile

T = TypeVar("T")

METHOD = """\
In the tables with a verdict, each round measures every library once, in new processes and in a random order. The
relative figure is the median of a library's throughput divided by that of its peer in the same round. The quartiles of
these ratios follow in parentheses. Each round also measures the peer a second time, as a control, which shows how much
the peer differs from itself. A library is "level" with the peer if its relative figure is no further from 1 than the
more distant of the control's two quartiles.
"""


def take_turns(measures: Mapping[str, Callable[[], T]], rounds: int) -> dict[str, list[T]]:
    """Measure each library once per round. The order is random, so that no library always follows the same one."""
    results: dict[str, list[T]] = {library: [] for library in measures}
    for _ in range(rounds):
        for library in random.sample(list(measures), len(measures)):
            results[library].append(measures[library]())
    return results


def with_control(measures: Mapping[str, T], peer: str) -> dict[str, T]:
    """Add the peer a second time, under another name."""
    return {**measures, _control(peer): measures[peer]}


def header(unit: str, peer: str) -> tuple[str, ...]:
    """Return the headings of the cells that `compare()` returns."""
    return unit, "slowest and fastest round", f"relative to {peer}", "verdict"


def compare(rates: Mapping[str, Sequence[float]], peer: str) -> dict[str, tuple[str, ...]]:
    """Return table cells for each library, given its throughput in each round. `rates` must include the control."""

    def quartiles(library: str) -> list[int]:
        ratios = [own / max(other, 1) for own, other in zip(rates[library], rates[peer], strict=True)]
        # Whole percentages make the verdict agree with the printed figures.
        return [round(100 * percentile(ratios, percent)) for percent in (25, 50, 75)]

    noise = max(abs(quartile - 100) for quartile in quartiles(_control(peer)))
    cells: dict[str, tuple[str, ...]] = {}
    for library, own in rates.items():
        low, middle, high = quartiles(library)
        relative = "1.00" if library == peer else f"{middle / 100:.2f} ({low / 100:.2f} to {high / 100:.2f})"
        verdict = "" if library in (peer, _control(peer)) else _verdict(middle - 100, noise)
        cells[library] = f"{median(own):,.0f}", f"{min(own):,.0f} to {max(own):,.0f}", relative, verdict
    return cells


def _verdict(difference: int, noise: int) -> str:
    if abs(difference) <= noise:
        return "level"
    return "faster" if difference > 0 else "slower"


def _control(peer: str) -> str:
    return f"{peer} (control)"
