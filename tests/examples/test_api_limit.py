"""examples/api_limit.py."""

import re

import pytest

from support.commands import Shell


@pytest.mark.full
async def test_api_never_sees_more_than_three_concurrent_calls(shell: Shell) -> None:
    example = shell.example("api_limit.py", KILLS="3", TTL="10")
    assert await example.exited(140) == 0
    assert len(re.findall("at most [123] at a time", example.out)) == 3


@pytest.mark.full
async def test_sigterm_stops_the_instances(shell: Shell) -> None:
    example = shell.example("api_limit.py", KILLS="1000")
    await example.says("killed an instance")
    example.process.terminate()
    assert (await example.exited(), example.family()) == (0, {})
