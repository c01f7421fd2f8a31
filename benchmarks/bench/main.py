"""Benchmark aioelect against other libraries, and print the results as Markdown. Requires an idle Linux machine."""

import argparse
import inspect
import os
import platform
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

from bench import cost, fleet, kubernetes, latency, overload, scheduler, throughput
from bench.harness import Chart, Rows
from bench.libraries import LIBRARIES
from support.programs import find_program
from support.servers import find_binary

RESULTS = Path(__file__).parents[1] / "results.md"
CHARTS = Path(__file__).parents[2] / "docs" / "charts"
CASES: dict[str, Callable[[bool], Rows]] = {
    "alone": throughput.alone,
    "crowd": throughput.crowd,
    "tasks": throughput.tasks,
    "processes": throughput.processes,
    "waits": throughput.waits,
    "overload": overload.overload,
    "handover": latency.hand_over,
    "takeover": latency.take_over,
    "idle": cost.idle,
    "held": cost.held,
    "growth": cost.growth,
    "scheduler": scheduler.scheduler,
    "jobs": scheduler.many_jobs,
    "fleet": fleet.fleet,
    "deploy": fleet.deploy,
    "kubernetes": kubernetes.hand_over,
}


def main() -> None:
    """Run the command line. A missed target doesn't change the exit code."""
    parser = argparse.ArgumentParser(prog="python benchmarks", description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"default: {' '.join(CASES)}")
    parser.add_argument("--quick", action="store_true", help="only check that the cases work")
    parser.add_argument("--write", action="store_true", help="also write benchmarks/results.md and docs/charts")
    args = parser.parse_args()
    if unknown := set(args.cases) - set(CASES):
        parser.error(f"unknown cases: {' '.join(unknown)}")
    if args.write and (args.quick or args.cases):
        parser.error("--write needs a full run")
    names = args.cases or list(CASES)
    if "kubernetes" in names:
        try:
            find_program("kube-apiserver")
        except LookupError as error:
            if args.write or args.cases:
                parser.error(str(error))
            print(f"The Kubernetes case is left out, because {error}.\n")
            names.remove("kubernetes")

    lines = []
    for item in _report(names, args.quick):
        if isinstance(item, str):
            print(item, flush=True)
            lines.append(item)
        elif args.write:
            CHARTS.mkdir(exist_ok=True)
            (CHARTS / f"{item.name}.svg").write_text(item.svg)
    if args.write:
        RESULTS.write_text("\n".join(lines) + "\n")


def _report(names: list[str], quick: bool) -> Iterator[str | Chart]:
    yield "# Benchmarks\n"
    yield f"{os.cpu_count()} cores ({platform.machine()}), Python {platform.python_version()}, {find_binary().title};"
    yield ", ".join(f"{name} {version('redis' if name == 'redis-py' else name)}" for name in LIBRARIES) + ".\n"
    if "grelmicro" not in LIBRARIES:
        yield "**grelmicro is left out, because it needs Python 3.12.** Run `make servers`, and delete `.venv-bench`.\n"
    yield 'The server runs on the loopback interface. "1 ms away" means that a relay delays each request by 1 ms.'
    yield "In the first four cases, the libraries take turns in rounds of 0.8 s. With the server 1 ms away, the figures"
    yield "are medians of three rounds. On loopback, there is one round. A result within 10% of its target meets it."
    if quick:
        yield "\n**A quick run is smaller than described, and its figures are not meaningful.**"
    for name in names:
        title, _, method = (inspect.getdoc(CASES[name]) or "").partition(".\n\n")
        yield f"\n## {title}\n\n{method}\n"
        items = list(CASES[name](quick))
        header, *rows = [item for item in items if not isinstance(item, Chart)]
        for row in header, ["---"] * len(header), *rows:
            yield f"| {' | '.join(row)} |"
        yield from (item for item in items if isinstance(item, Chart))
