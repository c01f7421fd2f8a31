"""Neither the tests nor the mutants reach a contributor's own servers or processes."""

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from scripts.mutants.isolation import OPT_OUT, namespace_problem
from support.commands import PATIENCE, Command, Shell
from support.wait import eventually

ROOT = Path(__file__).parents[1]

pytestmark = pytest.mark.full


async def test_variables_that_the_examples_and_drivers_read_are_cleared(shell: Shell, tmp_path: Path) -> None:
    text = "".join(path.read_text() for glob in ("examples/*.py", "docs/**/*.md") for path in ROOT.glob(glob))
    names = {*re.findall(r'environ(?:\.\w+\(|\[)"(\w+)"', text), "PGHOSTADDR", "KUBECONFIG", "https_proxy"}
    assert "DATABASE_URL" in names
    variables = dict.fromkeys([*names, "PROMETHEUS_MULTIPROC_DIR", "UNRELATED"], "own")
    (tmp_path / "test_it.py").write_text(
        "import os\n"
        "kept = [name for name, value in os.environ.items() if value == 'own']\n"
        "def test_it(): assert kept == ['UNRELATED']"
    )
    run = shell.python("-m", "pytest", "-c", str(ROOT / "pyproject.toml"), "--rootdir=.", ".", **variables)
    assert await run.exited() == 0, run.out


def isolated(shell: Shell, script: str) -> Command:
    if problem := namespace_problem():
        pytest.skip(problem)
    code = "import sys; from scripts.mutants.isolation import run_isolated; sys.exit(run_isolated(sys.argv[1:]))"
    return shell.python("-c", code, "sh", "-c", script, PYTHONPATH=str(ROOT), TMPDIR=".")


async def test_isolated_command_sees_only_its_own_processes(shell: Shell) -> None:
    run = isolated(shell, "echo /proc/[0-9]*; exit 3")
    assert await run.exited() == 3
    assert run.out.split() == ["/proc/1", "/proc/2"]


async def test_isolated_command_leaves_the_process_group_of_its_caller(shell: Shell) -> None:
    run = isolated(shell, "echo started; sleep 600")
    await run.says("started")
    assert [pid for pid in run.family() if os.getpgid(pid) == run.process.pid] == [run.process.pid]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGKILL])
async def test_isolated_processes_end_with_their_caller(shell: Shell, tmp_path: Path, number: int) -> None:
    run = isolated(shell, "setsid sleep 600 & echo started; wait")
    await run.says("started")
    run.process.send_signal(number)
    await eventually(lambda: not run.family(), PATIENCE)
    assert any(tmp_path.glob("tmp*")) is (number == signal.SIGKILL)


async def test_mutants_are_refused_without_a_namespace(shell: Shell, tmp_path: Path) -> None:
    without_programs = "env", f"PATH={tmp_path}", f"PYTHONPATH={ROOT}"
    run = shell.start(*without_programs, sys.executable, "-m", "scripts.mutants", "no such mutant")
    assert await run.exited() == 1
    assert OPT_OUT in run.err
