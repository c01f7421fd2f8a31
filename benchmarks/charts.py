"""The charts on the performance page. Draw them in a new process, so that their memory does not affect later cases."""

import io
from collections.abc import Mapping, Sequence

from matplotlib import rc_context
from matplotlib.figure import Figure

from benchmarks.harness import Chart
from benchmarks.libraries import LIBRARIES

_COLORS = {library: f"C{number}" for number, library in enumerate(LIBRARIES)}


def overload(
    sizes: Sequence[int], rates: Mapping[str, Sequence[float]], failures: Mapping[str, Sequence[int]]
) -> Chart:
    """Draw each library's rate and failures against the size of the burst."""
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    left, right = figure.subplots(1, 2)
    for axes, title, series in (left, "Completed locks per second", rates), (right, "Failures", failures):
        # The markers are hollow and differ, because the lines coincide where nothing fails.
        for marker, (library, values) in zip("osx", series.items(), strict=False):
            axes.plot(sizes, values, marker=marker, fillstyle="none", clip_on=False, **_style(library))
        highest = max(10, *(max(values) for values in series.values()))
        axes.set(title=title, xlabel="Locks requested at once", xscale="log", ylim=(0, 1.1 * highest))
        axes.set_xticks(sizes, [f"{size:,}" for size in sizes])
        axes.minorticks_off()
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.grid(alpha=0.3)
    right.legend(loc="upper left")
    return _render("overload", figure)


def waits(times: Mapping[str, Sequence[float]]) -> Chart:
    """Draw each library's distribution of waiting times, with logarithmic axes that show its tail."""
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.subplots()
    for library, own in times.items():
        shares = [100 * (1 - rank / len(own)) for rank in range(len(own))]
        axes.step([1000 * wait for wait in sorted(own)], shares, where="pre", **_style(library))
    axes.set(title="Waiting times of 20 tasks in 4 processes for one lock", xscale="log", yscale="log")
    axes.set(xlabel="Waiting time", ylabel="Acquisitions that waited at least this long")
    axes.xaxis.set_major_formatter("{x:,g} ms")
    axes.yaxis.set_major_formatter("{x:g}%")
    axes.grid(alpha=0.3)
    axes.legend(loc="lower left")
    return _render("waits", figure)


def waiters(
    sizes: Sequence[int], requests: Mapping[str, Sequence[float]], commands: Mapping[str, Sequence[float]]
) -> Chart:
    """Draw each library's requests and commands in scripts against the number of instances, on the same scale."""
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    panels = (left, "Requests per handover", requests), (right, "Commands in scripts per handover", commands)
    for axes, title, series in panels:
        for library, values in series.items():
            axes.plot(sizes, values, marker="o", clip_on=False, **_style(library))
        axes.set(title=title, xlabel="Instances that compete for one lock", xscale="log")
        axes.set_xticks(sizes, [f"{size:,}" for size in sizes])
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    left.set_ylim(bottom=0)
    left.legend(loc="upper left")
    return _render("waiters", figure)


def _style(library: str) -> dict[str, object]:
    return {"label": library, "color": _COLORS[library], "linewidth": 2.5 if library == "aioelect" else 1.2}


def _render(name: str, figure: Figure) -> Chart:
    svg = io.StringIO()
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": name}):  # keeps the file small, and its ids stable
        figure.savefig(svg, format="svg", metadata={"Date": None})
    return Chart(name, svg.getvalue())
