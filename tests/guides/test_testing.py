"""The first test of docs/guides/testing.md."""

import sys
from pathlib import Path

import pytest

from support.commands import Shell
from support.guides import GUIDES, read_block
from support.transcripts import assert_output, read_outputs


@pytest.mark.full
async def test_pytest_prints_what_the_guide_shows(shell: Shell, tmp_path: Path) -> None:
    (tmp_path / "test_failover.py").write_text(read_block("testing.md", "def test_failover("))
    (shown,) = read_outputs(GUIDES / "testing.md", "$ pytest")
    env = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": "", "COLUMNS": "80"}
    program = shell.start(sys.executable, "-m", "pytest", "-q", "test_failover.py", **env)
    assert await program.exited() == 0
    assert_output(program.out, shown)
