"""`Session`: a pytest process that has collected its tests once, and forks for each run of some of them."""

import faulthandler
import json
import math
import multiprocessing
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple, NoReturn

import pytest

_PYTEST = "--tb=line --assert=plain --timeout=0 -p asyncio -p timeout -p no:cacheprovider -p no:faulthandler"
# The fixtures of this test stay alive in the session, so that not every run has to start its own servers.
_WARM_UP = "async def test_warm_up({}):\n    import anyio\n    await anyio.sleep(0)\n"
# Each session is forked from a process that has imported these. aioelect is missing because it reads its scripts on
# import, and prometheus_client because it reads a variable that the tests have yet to clear.
_PRELOADED = "pytest_asyncio hypothesis redis.asyncio asyncpg psycopg httpx kazoo.client lightkube trustme"
_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(_PRELOADED.split())
_starting = threading.Lock()  # multiprocessing loses an exit status if two threads read it at once


class Limit(NamedTuple):
    """A test to run, and the seconds after which it counts as hung: on the clock, and of CPU time."""

    test: str
    seconds: float
    cpu_seconds: float


class Result(NamedTuple):
    """The result of a test. `failure` says why it has failed, and is empty if it has passed."""

    test: str
    failure: str
    seconds: float = 0.0


class Session:
    """Runs tests in a copy of the project.

    Attributes:
        tests: the node IDs of the collected tests.
    """

    def __init__(self, folder: Path, paths: Collection[str], fixtures: str) -> None:
        self.folder = folder
        (folder / "tests/test_warm_up.py").write_text(_WARM_UP.format(fixtures))
        self._connection, theirs = _FORKS.Pipe()
        self._process = _FORKS.Process(target=_serve, args=(folder, ["tests/test_warm_up.py", *paths], theirs))
        with _starting, theirs:
            self._process.start()
        try:
            self.tests: list[str] = self._connection.recv()
        except EOFError:
            raise RuntimeError(f"pytest could not start:\n{(folder / 'output').read_text()}") from None

    def run(self, limits: Sequence[Limit], until: float = math.inf) -> Result:
        """Run tests in a new process, until one fails or `time.monotonic()` passes `until`. Return the last result."""
        self._connection.send((limits, until))
        self._connection.recv()
        return Result(*json.loads((self.folder / "progress").read_text().splitlines()[-1]))

    def close(self) -> None:
        """End the process, and stop its servers."""
        self._connection.close()
        multiprocessing.connection.wait([self._process.sentinel])
        with _starting:
            self._process.join()


def _serve(folder: Path, paths: list[str], connection: Connection) -> None:
    os.setsid()  # Ctrl-C must not make a test fail
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    tempfile.tempdir = str(folder)  # a test that hangs leaves the folders of its servers behind
    os.environ.update(PYTHONPATH=str(folder), TMPDIR=str(folder), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    with Path("output").open("w") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    pytest.main([*_PYTEST.split(), *paths], plugins=[_Plugin(folder, connection)])


class _Plugin:
    """Replaces pytest's loop over all tests with one that takes orders from a `Session`."""

    def __init__(self, folder: Path, connection: Connection) -> None:
        self._progress = folder / "progress"
        self._connection = connection
        self._failure = ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("errors during collection")
        warm_up, *items = session.items
        by_name = {item.nodeid: item for item in items}
        warm_up.ihook.pytest_runtest_protocol(item=warm_up, nextitem=items[0])
        if self._failure:  # every test would inherit it, so all mutants would survive
            raise session.Interrupted("the shared servers could not start")
        self._connection.send(list(by_name))
        with suppress(EOFError, ConnectionError):
            while True:
                limits, until = self._connection.recv()
                self._progress.unlink(missing_ok=True)
                if (child := os.fork()) == 0:
                    self._run([(by_name[limit.test], limit) for limit in limits], until, warm_up)
                os.waitpid(child, 0)
                with suppress(ProcessLookupError):
                    os.killpg(child, signal.SIGKILL)
                self._connection.send(None)
        return True

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and not self._failure:
            crash = getattr(report.longrepr, "reprcrash", None)
            reason = f"{Path(crash.path).name}:{crash.lineno}: {crash.message}" if crash else str(report.longrepr)
            self._failure = reason.partition("\n")[0][:200]
            self._note(Result(report.nodeid, self._failure))  # the teardown may hang

    def _run(self, tests: list[tuple[pytest.Item, Limit]], until: float, warm_up: pytest.Item) -> NoReturn:
        from support.processes import killing_descendants  # noqa: PLC0415 - it is in the copy of the project

        try:
            os.setsid()
            with killing_descendants():
                for item, limit in tests:
                    self._note(Result(item.nodeid, "it has hung, or ended its process"))  # unless another line follows
                    faulthandler.dump_traceback_later(limit.seconds, exit=True, file=2)
                    signal.setitimer(signal.ITIMER_PROF, limit.cpu_seconds)
                    began = time.monotonic()
                    # If no test seemed to follow, pytest would stop the session's servers.
                    item.ihook.pytest_runtest_protocol(item=item, nextitem=warm_up)
                    self._note(Result(item.nodeid, self._failure, time.monotonic() - began))
                    if self._failure or time.monotonic() > until:
                        break
                os._exit(0)
        finally:
            os._exit(1)

    def _note(self, result: Result) -> None:
        with self._progress.open("a") as file:
            print(json.dumps(result), file=file)
