"""A TCP server that listens only on the leader, and disconnects its clients when the term ends.

Start two instances, each in its own terminal, and connect to the leader:

    python examples/echo_server.py
    nc localhost 9000

If you stop the leader with Ctrl-C, your connection is closed, and the next one reaches the other instance.

Environment variables: REDIS_URL, and PORT (default 9000).
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from functools import partial
from weakref import WeakSet

from aioelect import Elector, Term


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send a client's data back, until it disconnects."""
    with closing(writer), suppress(OSError):  # an exception would end the term for all clients
        while data := await reader.read(1024):
            writer.write(data)
            await writer.drain()


async def serve(port: int, term: Term) -> AsyncIterator[None]:
    """Start the server when the term starts, and stop it when the term ends."""
    clients = WeakSet[asyncio.StreamWriter]()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if term.stopping:
            writer.close()
        else:
            clients.add(writer)
            term.start_soon(echo, reader, writer)  # the task ends before the lock does

    server = await asyncio.start_server(accept, "127.0.0.1", port, start_serving=False)
    try:
        await server.start_serving()  # any further setup, such as waiting for a connection, goes here too
        print("listening on port", port, flush=True)
        yield
    finally:
        server.close()  # this only refuses new clients
        for client in clients:
            client.transport.abort()  # close() would wait for a client that has stopped reading


async def main() -> None:
    """Campaign until SIGTERM or Ctrl-C."""
    elector = Elector(os.environ.get("REDIS_URL", "redis://localhost"), "example-echo")
    with elector.stop_on_signals():
        await elector.run(partial(serve, int(os.environ.get("PORT", "9000"))))


if __name__ == "__main__":
    asyncio.run(main())
