"""Measure aioelect beside other libraries, and print Markdown. Needs Linux, and a quiet machine."""

import argparse
import inspect
import os
import platform
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

from bench import cost, fleet, kubernetes, latency, scheduler, throughput
from bench.harness import Rows
from support.programs import find_program
from support.servers import find_binary

RESULTS = Path(__file__).parents[1] / "results.md"
PACKAGES = ["aioelect", "redis", "coredis", "pottery", "python-redis-lock"]
CASES: dict[str, Callable[[bool], Rows]] = {
    "alone": throughput.alone,
    "crowd": throughput.crowd,
    "tasks": throughput.tasks,
    "processes": throughput.processes,
    "hand-over": latency.hand_over,
    "take-over": latency.take_over,
    "idle": cost.idle,
    "held": cost.held,
    "growth": cost.growth,
    "scheduler": scheduler.scheduler,
    "fleet": fleet.fleet,
    "kubernetes": kubernetes.hand_over,
}


def main() -> None:
    """Run the command line. A missed aim doesn't change the exit code."""
    parser = argparse.ArgumentParser(prog="python benchmarks", description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"default: {' '.join(CASES)}")
    parser.add_argument("--quick", action="store_true", help="only check that the cases work")
    parser.add_argument("--write", action="store_true", help="also write benchmarks/results.md")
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
            parser.error(f"{error}, or name the other cases")

    lines = []
    for line in _report(names, args.quick):
        print(line, flush=True)
        lines.append(line)
    if args.write:
        RESULTS.write_text("\n".join(lines) + "\n")


def _report(names: list[str], quick: bool) -> Iterator[str]:
    yield "# Benchmarks\n"
    yield f"{os.cpu_count()} cores ({platform.machine()}), Python {platform.python_version()}, {find_binary().title};"
    yield ", ".join(f"{package} {version(package)}" for package in PACKAGES) + ".\n"
    yield "The server is on loopback. Where it is 1 ms away, a relay holds each request for that long."
    yield "Rates are medians of three rounds in which the libraries take turns. Within a tenth of an aim counts as met."
    if quick:
        yield "\n**A quick run is smaller than described, and its figures mean nothing.**"
    for name in names:
        title, _, method = (inspect.getdoc(CASES[name]) or "").partition(".\n\n")
        yield f"\n## {title}\n\n{method}\n"
        header, *rows = CASES[name](quick)
        for row in header, ["---"] * len(header), *rows:
            yield f"| {' | '.join(row)} |"
