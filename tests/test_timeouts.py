"""What pyproject.toml and conftest.py do about a test that hangs, or whose event loop reports an error."""

import sys
from pathlib import Path

import pytest

from support.commands import Command, Shell
from support.wait import eventually

pytestmark = pytest.mark.full

SPINS = """
import asyncio, contextlib, subprocess, pytest
from aioelect.testing import virtual_time

@pytest.fixture
def child():
    return subprocess.Popen(["sleep", "600"])

@pytest.mark.timeout(1, func_only=True)
@virtual_time
async def test_hangs(child):
    while True:
        with contextlib.suppress(BaseException):  # asyncio does the same with an exception in a callback
            await asyncio.sleep(1)

def test_passes():
    pass
"""

FAILS_AND_HANGS = """
import time, pytest

@pytest.mark.timeout(3)
def test_hangs(request):
    request.addfinalizer(lambda: time.sleep(600))
    assert False
"""


async def run_pytest(shell: Shell, folder: Path, tests: str, *options: str) -> Command:
    (folder / "test_it.py").write_text(tests)
    settings = Path(__file__).parents[1] / "pyproject.toml"
    command = shell.start(
        sys.executable, "-m", "pytest", "-c", settings, "-paioelect", "-pconftest", "--rootdir=.", *options, "."
    )
    await eventually(lambda: command.process.poll() is not None, timeout=120)
    assert command.process.returncode == pytest.ExitCode.TESTS_FAILED, command.out + command.err
    return command


@pytest.mark.parametrize("tests", [SPINS, FAILS_AND_HANGS], ids=["in virtual time", "after a failure"])
async def test_hung_test_ends_the_run_and_is_named(shell: Shell, tmp_path: Path, tests: str) -> None:
    command = await run_pytest(shell, tmp_path, tests)
    assert "Stack of test_it.py::test_hangs" in command.out


async def test_parallel_run_names_a_hung_test_and_continues(shell: Shell, tmp_path: Path) -> None:
    command = await run_pytest(shell, tmp_path, SPINS, "--numprocesses=1", "--dist=worksteal")
    assert "FAILED test_it.py::test_hangs" in command.out
    assert "1 failed, 1 passed" in command.out


async def test_hung_test_leaves_no_process_behind(shell: Shell, tmp_path: Path) -> None:
    command = await run_pytest(shell, tmp_path, SPINS)
    assert "+ Timeout +" in command.out
    await eventually(lambda: not command.family(), timeout=30)


async def test_error_in_a_callback_fails_a_test_in_virtual_time(shell: Shell, tmp_path: Path) -> None:
    tests = """
import asyncio
from aioelect.testing import virtual_time

@virtual_time
async def test_it():
    asyncio.get_running_loop().call_soon(lambda: 1 / 0)
"""
    command = await run_pytest(shell, tmp_path, tests)
    assert "errors reached the event loop" in command.out
