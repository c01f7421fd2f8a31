"""Run simulations. From the folder `tests`: `python -m simulation 1-100`, or `python -m simulation 42 --timeline`."""

import argparse
import gc
import multiprocessing
import os
import sys
import time
from functools import partial

import anyio

from simulation.run import simulate
from simulation.scenarios import SCENARIOS

_LINES_OF_A_FAILURE = 60


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m simulation", description=__doc__)
    parser.add_argument("seeds", type=_seeds, help="a seed, or a range such as 1-100")
    parser.add_argument("--scenario", choices=SCENARIOS, default="swarm")
    parser.add_argument("--timeline", action="store_true", help="print the whole timeline")
    parser.add_argument("--trace", action="store_true", help="print the whole timeline, with each Redis command")
    args = parser.parse_args()
    if sys.flags.hash_randomization:  # the order of sets of strings would differ between runs
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606

    # Each seed runs in a fork of this process, so load the shared modules before forking.
    anyio.run(anyio.sleep, 0)
    gc.freeze()
    failures = 0
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        for passed, report in pool.imap(partial(_run, args), args.seeds):
            print(report, flush=True)
            failures += not passed
    return 1 if failures else 0


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def _run(args: argparse.Namespace, seed: int) -> tuple[bool, str]:
    world = simulate(args.scenario, seed, trace=args.trace)
    (scenario, *timeline), violation = world.timeline, world.violation
    print(f"({time.process_time():.1f} s of CPU) ", end="", file=sys.stderr, flush=True)
    lines = [f"seed {seed} {'FAILED' if violation else 'passed'}: {scenario.text}"]
    if args.timeline or args.trace:
        lines += map(str, timeline)
    elif violation:
        related = [entry for entry in timeline if not violation.subject or entry.subject in (None, violation.subject)]
        lines += map(str, related[-_LINES_OF_A_FAILURE:])
        lines.append(f"To replay it: cd tests && python -m simulation {seed} --scenario {args.scenario} --timeline\n")
    return not violation, "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main())
