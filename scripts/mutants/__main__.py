"""Change the code in one place at a time, and report the changes that no test notices.

The exit status is 1 if a mutant is invalid, or if one survives that harmless.toml doesn't list. The results are kept in
build/mutants, so an interrupted run continues where it stopped. Remove that folder to start again.
"""

import argparse
import math
import os
import sys
import time
import tomllib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

from scripts.mutants.isolation import OPT_OUT, run_isolated
from scripts.mutants.judge import Judge, Verdict
from scripts.mutants.mutant import Mutant
from scripts.mutants.workspace import Workspace

T = TypeVar("T")
R = TypeVar("R")

HARMLESS = Path(__file__).with_name("harmless.toml")
# Over a thousand tests reach some lines. A mutant that is expected to survive gets only this many seconds of them.
HARMLESS_BUDGET = 2.0
COLUMNS = "killed", "harmless", "SURVIVED", "INVALID"


def in_parallel(pool: Executor, function: Callable[[T], R], items: Sequence[T]) -> Iterator[tuple[str, T, R]]:
    """Yield the progress, the item and the result for each item, as soon as it is done."""
    began = time.monotonic()
    futures = {pool.submit(function, item): item for item in items}
    for count, future in enumerate(as_completed(futures), 1):
        elapsed = timedelta(seconds=round(time.monotonic() - began))
        yield f"[{count}/{len(items)} {elapsed}]", futures[future], future.result()


def profile_tests(pool: Executor, judge: Judge, tests: Sequence[str]) -> None:
    """Run the tests without a mutant, to learn how long each takes and which mutants it reaches."""
    print(f"Running {len(tests)} tests without a mutant")
    for count, (progress, test, profile) in enumerate(in_parallel(pool, judge.profile, tests), 1):
        if profile.failure:
            print(f"{progress} {test} is left out, because it fails without a mutant: {profile.failure}")
        elif count % 200 == 0:
            print(progress)


def column_of(mutant: Mutant, verdict: Verdict, harmless: Sequence[str]) -> str:
    """Return one of `COLUMNS`."""
    if verdict.outcome == "survived" and is_listed(mutant, harmless):
        return "harmless"
    return "killed" if verdict.outcome == "killed" else verdict.outcome.upper()


def is_listed(mutant: Mutant, entries: Sequence[str]) -> bool:
    """Return whether one of these entries of harmless.toml names the mutant, its function or its file."""
    return f"{mutant.name}: ".startswith(tuple(f"{entry}: " for entry in entries))


def report(workspace: Workspace, verdicts: dict[Mutant, Verdict], harmless: Sequence[str]) -> bool:
    """Print the unexplained survivors, and the counts for each area. Return whether all is well."""
    counts = defaultdict[str, Counter[str]](Counter)
    print()
    for mutant, area in workspace.mutants.items():
        if verdict := verdicts.get(mutant):
            column = column_of(mutant, verdict, harmless)
            counts[area.name][column] += 1
            if column.isupper():
                print(f"{column} {mutant} ({verdict.reason})")
    killed = {mutant for mutant, verdict in verdicts.items() if verdict.outcome == "killed"}
    others = workspace.mutants.keys() - killed
    for entry in harmless:
        if not any(is_listed(mutant, [entry]) for mutant in others):
            print(f"{HARMLESS.name} lists a mutant that was killed or no longer exists: {entry}")
    total = sum(counts.values(), Counter[str]())
    print(f"\n{'':12}" + "".join(f"{column:>10}" for column in COLUMNS))
    for name, row in (*counts.items(), ("total", total)):
        print(f"{name:12}" + "".join(f"{row[column]:10}" for column in COLUMNS))
    return not (total["SURVIVED"] or total["INVALID"])


def main() -> None:
    """Test the mutants that the command line selects."""
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__, allow_abbrev=False)
    parser.add_argument("words", nargs="*", help="test only the mutants whose file:line: name contains one of these")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="mutants at once (default: %(default)s)")
    parser.add_argument("--budget", type=float, default=math.inf, help="seconds of tests per mutant (default: all)")
    parser.add_argument(OPT_OUT, action="store_true", help="create no PID namespace; a mutant may kill any process")
    options = parser.parse_args()
    if not options.in_disposable_container:
        sys.exit(run_isolated([sys.executable, "-u", "-m", __package__, OPT_OUT, *sys.argv[1:]]))
    groups = tomllib.loads(HARMLESS.read_text())["harmless"]
    harmless = [entry for group in groups for entry in group["mutants"]]

    with ExitStack() as stack:
        workspace = stack.enter_context(closing(Workspace()))
        mutants = [mutant for mutant in workspace.mutants if any(word in str(mutant) for word in options.words or [""])]
        if not mutants:
            parser.error("no mutant matches")
        pool = ThreadPoolExecutor(options.jobs)
        stack.callback(pool.shutdown, cancel_futures=True)
        judge = Judge(workspace)
        collected = pool.submit(workspace.session).result().tests
        areas = {workspace.mutants[mutant] for mutant in mutants}
        profile_tests(pool, judge, sorted({test for area in areas for test in judge.select(area, collected)}))

        budgets = {mutant: HARMLESS_BUDGET if is_listed(mutant, harmless) else options.budget for mutant in mutants}
        verdicts = {m: verdict for m in mutants if (verdict := judge.earlier_verdict(m, budgets[m]))}
        remaining = [mutant for mutant in mutants if mutant not in verdicts]
        print(f"Testing {len(remaining)} mutants; {len(verdicts)} have a verdict from an earlier run")
        for progress, mutant, verdict in in_parallel(pool, lambda m: judge.judge(m, budgets[m]), remaining):
            verdicts[mutant] = verdict
            detail = ": ".join(filter(None, [verdict.test, verdict.reason]))
            print(f"{progress} {column_of(mutant, verdict, harmless)} {mutant}\n    {detail}")
        sys.exit(0 if report(workspace, verdicts, harmless) else 1)


if __name__ == "__main__":
    main()
