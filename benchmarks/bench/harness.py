"""Fresh processes, a slow network, and figures."""

import asyncio
import math
import multiprocessing
import socket
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

T = TypeVar("T")
Rows = Iterator[Sequence[str]]
Main = Callable[[], Coroutine[object, None, T]]

_FORK = multiprocessing.get_context("fork")  # everything is imported already, so processes start at once


def in_processes(*mains: Main[T]) -> list[T]:
    """Run async functions side by side in fresh processes, and return their results."""
    with ProcessPoolExecutor(len(mains), _FORK) as pool:
        return list(pool.map(_run, mains))


def in_fresh_process(function: Callable[[], T]) -> T:
    """Call a function in a fresh process, and return its result."""
    with ProcessPoolExecutor(1, _FORK) as pool:
        return pool.submit(function).result()


@contextmanager
def in_background(main: Main[object]) -> Iterator[None]:
    """Run an async function in a fresh process, and kill that at the end of the block."""
    process = _FORK.Process(target=_run, args=[main])
    process.start()
    try:
        yield
    finally:
        process.kill()
        process.join()


@contextmanager
def relay(port: int, delay: float) -> Iterator[int]:
    """Give a port from which requests reach the server after `delay` seconds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with in_background(partial(_relay, listener, port, delay)):
            yield listener.getsockname()[1]


def percentile(values: Sequence[float], percent: int) -> float:
    """Return a percentile, by nearest rank."""
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]


def ms(seconds: float) -> str:
    """Format a short time."""
    return f"{1000 * seconds:,.1f} ms"


def _run(main: Main[T]) -> T:
    return asyncio.run(main())


async def _relay(listener: socket.socket, port: int, delay: float) -> None:
    loop = asyncio.get_running_loop()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, late: float) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                loop.call_later(late, writer.write, data)
        loop.call_later(late, writer.close)

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        replies, requests = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, requests, delay), copy(replies, writer, 0))

    server = await asyncio.start_server(connect, sock=listener)
    await server.serve_forever()
