"""examples/echo_server.py, on real connections."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from aioelect import Elector, FencedLock
from aioelect.testing import Faults, MemoryStore
from examples.echo_server import serve
from support.commands import PATIENCE, Shell
from support.servers import free_port
from support.virtual import forever
from support.wait import eventually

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


@pytest.mark.parametrize("end", ["resignation", "loss"])
async def test_client_is_disconnected_when_the_term_ends(end: str) -> None:
    store, port = Faults(MemoryStore()), free_port()
    elector = Elector(store, "server", ttl=600, shutdown_timeout=600)
    async with elector.running(partial(serve, port)), connected(port) as (reader, _):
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
    async with elector.running(partial(serve, port)), connected(port) as (_, writer):
        await eventually(is_congested, PATIENCE)
        elector.resign()
        async with FencedLock(store, "server", wait=PATIENCE):
            writer.transport.abort()


async def test_client_that_resets_its_connection_does_not_end_the_term() -> None:
    port = free_port()
    async with Elector(MemoryStore(), "server", ttl=600).running(partial(serve, port)) as elector:
        term = await elector.wait_elected()
        async with connected(port) as (_, writer):
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        async with connected(port):
            assert not term.stopping


@pytest.mark.full
async def test_second_instance_takes_over_the_port(shell: Shell) -> None:
    port = free_port()
    first = shell.example("echo_server.py", PORT=str(port))
    await first.says("listening")
    second = shell.example("echo_server.py", PORT=str(port))
    async with connected(port):
        first.process.terminate()
        assert await first.exited() == 0
    await second.says("listening")
    async with connected(port):
        pass


async def test_server_is_closed_if_the_term_ends_before_the_yield(monkeypatch: pytest.MonkeyPatch) -> None:
    async def start_and_hang(server: asyncio.Server) -> None:
        await server.start_serving()
        servers.append(server)
        await forever()

    async def create_server(*args: Any, **options: Any) -> Mock:
        server = await start_server(*args, **options)
        return Mock(wraps=server, start_serving=partial(start_and_hang, server))

    servers, start_server = list[asyncio.Server](), asyncio.start_server
    monkeypatch.setattr(asyncio, "start_server", create_server)
    async with Elector(MemoryStore(), "server", shutdown_timeout=0).running(partial(serve, 0)):
        (server,) = await eventually(lambda: servers, PATIENCE)
        assert server.is_serving()
    assert not server.is_serving()
