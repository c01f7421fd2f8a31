"""With the lines of docs/operations/deploys.md, a program that has only locks releases them on SIGTERM."""

import signal
import sys

import pytest

from support.commands import Shell
from support.guides import read_block
from support.servers import Server


@pytest.mark.full
@pytest.mark.parametrize("handler", ["task.cancel", "signal.signal("], ids=["async", "blocking"])
async def test_sigterm_releases_the_lock(handler: str, shell: Shell, server: Server) -> None:
    replacements = {"redis://localhost": server.url, "sleep(1)": "sleep(600)", '"import")': '"import", ttl=600)'}
    program = shell.start(sys.executable, "-u", "-c", read_block("../operations/deploys.md", handler, replacements))
    await program.says("importing")
    assert server.call("EXISTS", "aioelect:{import}")

    program.process.send_signal(signal.SIGTERM)

    assert await program.exited() == 143
    assert not server.call("EXISTS", "aioelect:{import}")
