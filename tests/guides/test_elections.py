"""The reader in docs/guides/elections.md, on real connections."""

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest

from aioelect import Elector, FencedLock
from aioelect.testing import MemoryStore
from support.commands import PATIENCE
from support.guides import read_block
from support.proxy import Proxy, can_drop_packets
from support.servers import Server, free_port
from support.wait import eventually


@asynccontextmanager
async def reading(
    elector: Elector, data: bytes, handle: Callable[[bytes], object], *, silence: float = 600, closes: bool = False
) -> AsyncIterator[None]:
    """Run the guide's reader. Its feed sends `data` on each connection, and then closes or falls silent."""

    async def feed(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(data)
            if not closes:
                await reader.read()

    port = free_port()
    replacements = {'"feed.example.com", 4000': f"'127.0.0.1', {port}", "timeout(45)": f"timeout({silence})"}
    guide: dict[str, Any] = {"print": lambda _, line: handle(line)}
    exec(read_block("elections.md", "open_connection(", replacements), guide)  # noqa: S102
    async with await asyncio.start_server(feed, "127.0.0.1", port), elector.running(guide["work"]):
        yield


@pytest.mark.parametrize("closes", [False, True], ids=["falls silent", "closes in the middle of a line"])
async def test_reader_connects_again_after_its_feed_has_failed(closes: bool, caplog: pytest.LogCaptureFixture) -> None:
    received: list[bytes] = []
    async with reading(
        Elector(MemoryStore(), "feed", ttl=3), b"whole\nhal", received.append, silence=0.1, closes=closes
    ):
        await eventually(lambda: len(received) > 1, PATIENCE)
    assert set(received) == {b"whole\n"}
    assert "the work raised an exception" in caplog.text


@pytest.mark.full
async def test_reader_handles_a_backlog_in_one_term() -> None:
    def handle(line: bytes) -> None:
        time.sleep(0.001)
        received.append(line)

    lines = [b"%d\n" % number for number in range(6000)]
    received: list[bytes] = []
    elector = Elector(MemoryStore(), "feed", ttl=5)
    async with reading(elector, b"".join(lines), handle):
        term = await elector.wait_elected()
        await eventually(lambda: len(received) >= len(lines), PATIENCE)
        assert term.is_valid
    assert received == lines


@pytest.mark.full
async def test_reader_of_a_quiet_feed_does_not_delay_a_shutdown() -> None:
    received: list[bytes] = []
    elector = Elector(MemoryStore(), "feed", ttl=600, shutdown_timeout=600)
    async with asyncio.timeout(PATIENCE), reading(elector, b"only\n", received.append):
        await eventually(lambda: received, PATIENCE)


# Redis stands in for the feed, and answers the PING with one line.
WITH_KEEPALIVE = """
    import socket
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option in socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT:
        connection.setsockopt(socket.IPPROTO_TCP, option, 1)
    writer.write(b"PING\\r\\n")
    with closing(writer):"""


@pytest.mark.full
@pytest.mark.skipif(not can_drop_packets(), reason="needs a socket filter")
async def test_timeout_of_the_socket_ends_the_term_and_costs_no_other_lock(server: Server) -> None:
    received: list[bytes] = []
    async with Proxy(server, raw=True) as feed, FencedLock(server.url, "other") as other:
        edits = {'"feed.example.com", 4000': f"'127.0.0.1', {feed.port}", "\n    with closing(writer):": WITH_KEEPALIVE}
        guide: dict[str, Any] = {"print": lambda _, line: received.append(line)}
        exec(read_block("elections.md", "open_connection(", edits), guide)  # noqa: S102
        leading = asyncio.create_task(Elector(server.url, "feed").run(guide["work"]))
        await eventually(lambda: received, PATIENCE)
        with feed.dropping_packets(), pytest.raises(TimeoutError) as caught:
            await leading
        assert caught.value.errno == errno.ETIMEDOUT
        assert other.is_valid
    assert received == [b"+PONG\r\n"]
