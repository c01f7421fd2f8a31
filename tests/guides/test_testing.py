"""The first test and the advice of docs/guides/testing.md."""

import asyncio
import sys
from pathlib import Path

import pytest

from aioelect import Elector
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.commands import Shell
from support.guides import GUIDES, read_block
from support.transcripts import assert_output, read_outputs
from support.virtual import stopwatch


@pytest.mark.full
async def test_pytest_prints_what_the_guide_shows(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "test_failover.py").write_text(read_block("testing.md", "def test_failover("))
    (shown,) = read_outputs(GUIDES / "testing.md", "$ pytest")
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "COLUMNS": "80"}
    program = shell.start(sys.executable, "-m", "pytest", "-q", "test_failover.py", **env)
    assert await program.exited() == 0
    assert_output(program.out, shown)


@virtual_time
async def test_instance_gets_a_free_lock_within_15_seconds_of_healing() -> None:
    delays = []
    for outage in range(1, 100, 3):
        faults = Faults(MemoryStore())
        faults.partition()
        async with Elector(faults, "a") as elector:
            await asyncio.sleep(outage)
            faults.heal()
            elapsed = stopwatch()
            await elector.wait_elected()
            delays.append(elapsed())
    assert 5 < max(delays) <= 15
