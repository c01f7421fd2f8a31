"""Change the Lua and SQL in one place at a time, and report the changes that no test notices.

The exit status is 1 if a mutant is invalid, or if one survives that harmless_mutants.toml doesn't list.
"""

import argparse
import compileall
import multiprocessing
import os
import re
import shutil
import sys
import tempfile
import threading
import tomllib
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import wait
from pathlib import Path
from typing import NamedTuple

import pytest

from scripts.mutations import Mutant, mutants_of

ROOT = Path(__file__).resolve().parent.parent
HARMLESS = Path(__file__).with_name("harmless_mutants.toml")

# A suite lists files in tests/. Words after a file select the tests whose names contain all of them.
# The first entry checks the syntax, and always runs first.
Suite = tuple[str, ...]
LUA = ("stores/test_syntax.py lua",)
SQL = ("stores/test_syntax.py sql",)
LOCKS = (
    "stores/test_contract.py [redis]",
    "stores/redis/test_queue.py",
    "stores/redis/test_store.py",
    "stores/test_force_release.py [redis",
    "stores/test_formats.py test_redis",
    "stores/redis/test_data_loss.py",
    "stores/redis/test_late_acquisitions.py",
    "stores/redis/test_script_registry.py",
    "stores/redis/test_errors.py permission",
    "faults/test_redis_queue.py",
    "stores/redis/client/test_cluster.py migration",
    "stores/redis/client/test_cluster.py broadcast",
    "stores/redis/client/test_cluster.py woken",
)
PERMITS = ("stores/redis/test_permits.py",)
READERS = (
    "stores/test_contract.py reader [redis]",
    "stores/redis/test_readers.py",
    "stores/redis/test_queue.py reader",
    "stores/test_formats.py test_redis",
)
QUORUM = ("stores/redis/quorum/test_quorum.py", "stores/test_contract.py [quorum]", "stores/test_formats.py quorum")
POSTGRES_READERS = (
    "stores/test_contract.py reader [postgres]",
    "stores/postgres/test_readers.py",
    "stores/postgres/test_notifications.py reader",
    "stores/test_formats.py postgres",
)
POSTGRES_LOCKS = (
    "stores/test_contract.py [postgres]",
    "stores/postgres/test_store.py",
    "stores/postgres/test_notifications.py notifies",
    "stores/postgres/test_notifications.py [handover]",
    "stores/postgres/test_batches.py [direct",
    "stores/postgres/test_batches.py network_failure Sync",
    "stores/postgres/test_batches.py disk",
    "stores/postgres/test_batches.py crash off",
)
# The keys are patterns of files in aioelect/.
SUITES: dict[str, Suite] = {
    "stores/_redis/lua/common/*.lua": LUA + LOCKS + READERS + PERMITS,
    "stores/_redis/lua/lock/*.lua": LUA + LOCKS,
    "stores/_redis/lua/delete.lua": LUA + LOCKS,
    "stores/_redis/lua/waiters.lua": LUA + LOCKS,
    "stores/_redis/lua/write_record.lua": LUA + LOCKS,
    "stores/_redis/lua/permits/*.lua": LUA + PERMITS + LOCKS,
    "stores/_redis/lua/readers/*.lua": LUA + READERS,
    "stores/_redis/lua/quorum_*.lua": LUA + QUORUM,
    "stores/_redis/lua/redispy.lua": (*LUA, "redispy/test_lock.py"),
    "fencing/lua/guarded.lua": (*LUA, "fencing/test_redis.py"),
    "stores/_postgres/locks.sql": SQL + POSTGRES_LOCKS + POSTGRES_READERS,
    "stores/_postgres/readers.sql": SQL + POSTGRES_READERS,
}
# Other versions, other seeds and tests of the client only cost time. A test that plants a bug depends on the exact text
# of the source, so it would fail for the wrong reason.
LEFT_OUT = re.compile(
    r"(redis|valkey)-\d|model\[default-[1-9]|planted bug"
    r"|subscription|outage|accumulate|password|connections|sessions|pgbouncer|unknown_argument"
)

PYTEST = "--exitfirst --tb=short --assert=plain -p asyncio -p timeout -p no:cacheprovider"
# Each run is forked from a process that has imported these. aioelect reads its scripts on import, so it is not listed.
PRELOADED = (
    "pytest_asyncio hypothesis redis.asyncio prometheus_client asyncpg psycopg httpx kazoo.client lightkube trustme"
)
FORKS = multiprocessing.get_context("forkserver")


class Selection:
    """A pytest plugin that runs the tests of a suite, beginning with those that have killed the most mutants."""

    def __init__(self, suite: Suite, kills: Counter[str]) -> None:
        self._entries = [entry.split() for entry in suite]
        self._kills = kills
        self.files = list(dict.fromkeys(f"tests/{file}" for file, *_ in self._entries))

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Select and sort the tests."""
        selected: list[pytest.Item] = []
        for file, *words in self._entries:
            in_file = [item for item in items if item.nodeid.startswith(f"tests/{file}")]
            found = [item for item in in_file if all(word in item.name for word in words)]
            if not found:
                raise pytest.UsageError(f"no test in {file} matches {words}")
            selected += [item for item in found if item not in selected and not LEFT_OUT.search(item.name)]
        syntax, *others = selected
        items[:] = [syntax, *sorted(others, key=lambda item: -self._kills[item.nodeid])]

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        """Record a test before it runs, because the process ends without a report if the test hangs."""
        Path("last_test").write_text(nodeid)


def run_pytest(folder: Path, selection: Selection) -> None:
    """Run the tests of a copy of the project in this process, and exit."""
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    tempfile.tempdir = str(folder)  # a test that hangs leaves the folders of its servers behind
    os.environ.update(PYTHONPATH=str(folder), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    with Path("output").open("w") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    sys.exit(pytest.main([*PYTEST.split(), *selection.files], plugins=[selection]))


class Failure(NamedTuple):
    """The test that failed or hung, and the output of pytest. The test is empty if pytest itself failed."""

    test: str
    output: str


class Runner:
    """Runs tests in temporary copies of the project."""

    def __init__(self, workspace: Path) -> None:
        self._workspace = workspace
        self._original = workspace / "original"
        self._kills = defaultdict[Suite, Counter[str]](Counter)
        self._lock = threading.Lock()  # multiprocessing loses an exit status if two threads read it at once
        for name in "aioelect", "tests", "docs":
            shutil.copytree(ROOT / name, self._original / name)
        shutil.copy(ROOT / "pyproject.toml", self._original)
        compileall.compile_dir(self._original, quiet=1)

    def run(self, suite: Suite, mutant: Mutant | None = None) -> Failure | None:
        """Run a suite until its first failure. Return None if it passes."""
        with tempfile.TemporaryDirectory(dir=self._workspace, ignore_cleanup_errors=True) as name:
            folder = Path(name)
            shutil.copytree(self._original, folder, copy_function=os.link, dirs_exist_ok=True)
            if mutant:
                file = folder / "aioelect" / mutant.file
                file.unlink()  # it is a link to the original
                file.write_text(mutant.source)
            status = self._fork(folder, Selection(suite, self._kills[suite].copy()))
            if status == pytest.ExitCode.OK:
                return None
            last_test = folder / "last_test"
            has_failed = status == pytest.ExitCode.TESTS_FAILED and last_test.exists()
            test = last_test.read_text() if has_failed else ""
            self._kills[suite][test] += 1
            return Failure(test, (folder / "output").read_text())

    def _fork(self, folder: Path, selection: Selection) -> int | None:
        process = FORKS.Process(target=run_pytest, args=(folder, selection))
        with self._lock:
            process.start()
        wait([process.sentinel])
        with self._lock:
            process.join()
        return process.exitcode


def all_mutants() -> dict[Mutant, Suite]:
    """Return every mutant, with the tests for its file."""
    package = ROOT / "aioelect"
    suites = {path: suite for pattern, suite in SUITES.items() for path in sorted(package.glob(pattern))}
    for path in package.rglob("*.lua"):
        if path not in suites:
            sys.exit(f"add {path} to SUITES in {__file__}")
    return {
        mutant: suite
        for path, suite in suites.items()
        for mutant in mutants_of(path.relative_to(package).as_posix(), path.read_text())
    }


def judge(runner: Runner, mutant: Mutant, suite: Suite, *, is_listed: bool) -> str:
    """Test a mutant, and print and return the verdict."""
    failure = runner.run(suite, mutant)
    if failure is None:
        verdict, detail = "harmless" if is_listed else "SURVIVED", ""
    elif not failure.test or "test_syntax.py" in failure.test:
        verdict, detail = "INVALID", f"\n{failure.output}"
    else:
        verdict, detail = "killed", f"\n{'':9}by {failure.test}"
    print(f"{verdict:9}{mutant}{detail}\n", end="", flush=True)  # in one piece, because other threads print too
    return verdict


def main() -> None:
    """Test the mutants that the command line selects."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="test only the mutants whose file:line: name contains one of these")
    parser.add_argument("--jobs", type=int, default=8, help="how many mutants to test at once (default: %(default)s)")
    options = parser.parse_args()
    listed = {(file, name) for file, reasons in tomllib.loads(HARMLESS.read_text()).items() for name in reasons}
    suites = all_mutants()
    mutants = [mutant for mutant in suites if any(word in str(mutant) for word in options.words or [""])]
    if not mutants:
        parser.error("no mutant matches")

    FORKS.set_forkserver_preload(PRELOADED.split())
    with tempfile.TemporaryDirectory() as workspace, ThreadPoolExecutor(options.jobs) as pool:
        runner = Runner(Path(workspace))
        print(f"Running the tests without a mutant, and then with {len(mutants)} mutants", flush=True)
        for failure in pool.map(runner.run, {suites[mutant] for mutant in mutants}):
            if failure:
                sys.exit(f"{failure.output}\nThe tests fail even without a mutant.")
        results = pool.map(lambda m: judge(runner, m, suites[m], is_listed=(m.file, m.name) in listed), mutants)
        verdicts = dict(zip(mutants, results, strict=True))

    possible_survivors = {(mutant.file, mutant.name) for mutant in suites if verdicts.get(mutant) != "killed"}
    for file, name in sorted(listed - possible_survivors):
        print(f"{HARMLESS.name} lists a mutant that was killed or no longer exists: {file}: {name}")
    counts = Counter(verdicts.values())
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.most_common()))
    sys.exit(1 if counts["SURVIVED"] or counts["INVALID"] else 0)


if __name__ == "__main__":
    main()
