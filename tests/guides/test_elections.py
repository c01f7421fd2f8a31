"""The server and the reader in docs/guides/elections.md, on real connections."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from types import ModuleType
from typing import Any

import pytest

from aioelect import Elector, FencedLock
from aioelect.testing import Faults, MemoryStore
from support.commands import PATIENCE
from support.guides import load_block, read_block
from support.servers import free_port
from support.wait import eventually

PAGE = "elections.md"
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def connected(port: int) -> AsyncIterator[Connection]:
    """Connect to the echo server as soon as it listens, and check that it answers."""

    async def try_to_connect() -> Connection | None:
        try:
            return await asyncio.open_connection("127.0.0.1", port)
        except ConnectionRefusedError:
            return None

    reader, writer = await eventually(try_to_connect, PATIENCE)
    with closing(writer):
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"
        yield reader, writer


def load_server(port: int) -> ModuleType:
    return load_block(PAGE, "echo", {"port=9000": f"'127.0.0.1', {port}"})


@pytest.mark.parametrize("end", ["resignation", "loss"])
async def test_client_is_disconnected_when_the_term_ends(end: str) -> None:
    store, port = Faults(MemoryStore()), free_port()
    elector = Elector(store, "server", ttl=600, shutdown_timeout=600)
    async with elector.running(load_server(port).work), connected(port) as (reader, _):
        term = await elector.wait_elected()
        if end == "resignation":
            term.resign()
        else:
            await store.lose(term)
        assert await asyncio.wait_for(reader.read(), PATIENCE) == b""


async def test_client_that_has_stopped_reading_does_not_delay_the_handover() -> None:
    async def is_congested() -> bool:
        writer.write(bytes(1_000_000))
        await asyncio.sleep(0.05)
        return writer.transport.get_write_buffer_size() > 3_000_000

    store, port = MemoryStore(), free_port()
    elector = Elector(store, "server", ttl=600, shutdown_timeout=600)
    async with elector.running(load_server(port).work), connected(port) as (_, writer):
        await eventually(is_congested, PATIENCE)
        elector.resign()
        async with FencedLock(store, "server", wait=PATIENCE):
            writer.transport.abort()


async def test_client_that_resets_its_connection_does_not_end_the_term() -> None:
    port = free_port()
    async with Elector(MemoryStore(), "server", ttl=600).running(load_server(port).work) as elector:
        term = await elector.wait_elected()
        async with connected(port) as (_, writer):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        async with connected(port):
            assert not term.stopping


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
    exec(read_block(PAGE, "open_connection(", replacements), guide)  # noqa: S102
    elector = Elector(MemoryStore(), "feed", ttl=3)
    async with await asyncio.start_server(feed, "127.0.0.1", port), elector.running(guide["work"]):
        await eventually(lambda: len(received) > 1, PATIENCE)
    assert set(received) == {b"whole\n"}
    assert "the work raised an exception" in caplog.text
