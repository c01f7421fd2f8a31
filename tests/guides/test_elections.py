"""The reader in docs/guides/elections.md, on real connections."""

import asyncio
from contextlib import closing
from typing import Any

import pytest

from aioelect import Elector
from aioelect.testing import MemoryStore
from support.commands import PATIENCE
from support.guides import read_block
from support.servers import free_port
from support.wait import eventually


@pytest.mark.parametrize("fault", ["falls silent", "closes in the middle of a line"])
async def test_reader_connects_again_after_its_feed_has_failed(fault: str, caplog: pytest.LogCaptureFixture) -> None:
    async def feed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(b"whole\nhal")
            if fault == "falls silent":
                await reader.read()

    received: list[bytes] = []
    port = free_port()
    replacements = {'"feed.example.com", 4000': f"'127.0.0.1', {port}", "timeout(45)": "timeout(0.1)"}
    guide: dict[str, Any] = {"print": lambda _, line: received.append(line)}
    exec(read_block("elections.md", "open_connection(", replacements), guide)  # noqa: S102
    elector = Elector(MemoryStore(), "feed", ttl=3)
    async with await asyncio.start_server(feed, "127.0.0.1", port), elector.running(guide["work"]):
        await eventually(lambda: len(received) > 1, PATIENCE)
    assert set(received) == {b"whole\n"}
    assert "the work raised an exception" in caplog.text
