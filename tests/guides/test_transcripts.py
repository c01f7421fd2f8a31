"""The transcripts that involve several processes. `test_docs.py` compares those of a single program."""

import re
import signal
import sys
from pathlib import Path

import pytest

from support.commands import PATIENCE, Shell
from support.guides import GUIDES, read_block
from support.servers import Server
from support.transcripts import CTRL_C, assert_output, read_outputs, replay, wait_for_output
from support.wait import eventually

pytestmark = pytest.mark.full

GETTING_STARTED = "../getting-started.md"


def token_in(output: str) -> int:
    return int(re.findall(r"token (\d+)", output)[0])


async def test_second_terminal_takes_over_with_a_higher_token(shell: Shell, server: Server) -> None:
    first_shows, second_shows = read_outputs(GUIDES / GETTING_STARTED, "# terminal 2")
    code = read_block(GETTING_STARTED, "# leader.py", {"redis://localhost": server.url, "ttl=5": "ttl=600"})
    first = shell.python("-c", code)
    await first.says("is the leader")
    second = shell.python("-c", code)
    await eventually(lambda: server.call("EXISTS", "aioelect:{first}:queue"), PATIENCE)
    assert not second.out

    await replay(first, first_shows)
    await wait_for_output(second, second_shows)
    assert token_in(second.out) > token_in(first.out)


async def test_paused_leader_logs_its_loss(shell: Shell, server: Server) -> None:
    (shown,) = read_outputs(GUIDES / GETTING_STARTED, "$ fg")
    code = read_block(GETTING_STARTED, "# leader.py", {"redis://localhost": server.url})
    first = shell.python("-c", code)
    await first.says("is the leader")
    first.process.send_signal(signal.SIGSTOP)
    await shell.python("-c", code).says("is the leader")

    first.process.send_signal(signal.SIGCONT)
    await first.says("at its release")
    log = re.sub(r"\A(.* is the leader, .*\n)+", "", first.out)
    assert_output(log, shown.removeprefix("python leader.py\n"))  # the shell prints that line


async def test_three_counters_take_turns(shell: Shell, server: Server, tmp_path: Path) -> None:
    (shown,) = read_outputs(GUIDES / GETTING_STARTED, "python counter.py &")
    replacements = {"Redis()": f"Redis.from_url({server.url!r})", "wait=5": "wait=40"}
    (tmp_path / "counter.py").write_text(read_block(GETTING_STARTED, "# counter.py", replacements))
    await replay(shell.start("sh", "-c", '"$0" -u counter.py & ' * 3 + "wait", sys.executable), shown)
    assert server.call("GET", "count") == b"3"


async def test_single_instance_reads_every_queue(shell: Shell, server: Server) -> None:
    (shown,) = read_outputs(GUIDES / "partitions.md", "consumers.py")
    program = shell.python("-c", read_block("partitions.md", "# consumers.py", {"redis://localhost": server.url}))
    lines = set(shown.removesuffix(CTRL_C).splitlines())
    await eventually(lambda: set(program.out.splitlines()) == lines, PATIENCE)
