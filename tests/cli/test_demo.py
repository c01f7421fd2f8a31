"""`aioelect demo`."""

import signal
from pathlib import Path

import pytest

from support.commands import PATIENCE, Shell
from support.wait import eventually

pytestmark = pytest.mark.timeout(240)


@pytest.mark.full
async def test_demo_runs_all_steps_and_cleans_up(shell: Shell, tmp_path: Path) -> None:
    demo = shell.aioelect("demo", TMPDIR=str(tmp_path))
    assert await demo.exited(200) == 0, demo.out + demo.err
    for verdict in ("one of three", "still one leader", "handover", "takeover", "qty = 120", "qty = 95"):
        assert f"=> {verdict}" in demo.out
    assert not demo.family() and not list(tmp_path.glob("aioelect-*"))


@pytest.mark.full
@pytest.mark.parametrize(("moment", "number"), [("runs job 1", signal.SIGINT), ("SIGSTOP to A", signal.SIGKILL)])
async def test_interrupted_demo_cleans_up(shell: Shell, tmp_path: Path, moment: str, number: int) -> None:
    demo = shell.aioelect("demo", TMPDIR=str(tmp_path))
    await demo.says(moment, 180)
    demo.process.send_signal(number)
    await demo.exited()
    await eventually(lambda: not demo.family() and not list(tmp_path.glob("aioelect-*")), PATIENCE)


async def test_unreachable_server_exits_with_69(shell: Shell) -> None:
    await shell.call("demo", "--store=redis://127.0.0.1:1", code=69)
