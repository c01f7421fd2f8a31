"""examples/api_limit.py."""

import asyncio
import re
import signal
from contextlib import closing

import pytest

from support.commands import PATIENCE, Shell
from support.servers import free_port
from support.wait import eventually


@pytest.mark.full
async def test_api_never_sees_more_than_three_concurrent_calls(shell: Shell) -> None:
    example = shell.example("api_limit.py", KILLS="3", TTL="10")
    assert await example.exited(140) == 0
    assert len(re.findall("at most [123] at a time", example.out)) == 3


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_instances_end_with_the_program(shell: Shell, number: int) -> None:
    example = shell.example("api_limit.py", KILLS="1000")
    await example.says("killed an instance")
    example.process.send_signal(number)
    await eventually(lambda: not example.family(), PATIENCE)
    await example.exited()


@pytest.mark.full
async def test_calls_to_a_silent_api_give_up_their_permits(shell: Shell) -> None:
    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.read()

    port = free_port()
    async with await asyncio.start_server(stay_silent, "127.0.0.1", port):
        instances = [shell.example("api_limit.py", str(port), TIMEOUT="0.5") for _ in range(4)]  # there are 3 permits
        try:
            for instance in instances:
                await instance.says("has not responded")
        finally:
            shell.close()
