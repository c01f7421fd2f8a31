"""Opens a TCP connection without the threads in which the event loop looks up host names.

asyncio uses its default executor for that, and uvloop runs only two lookups at a time. If the application kept those
threads busy, we couldn't reconnect. During a DNS outage, our own retries would delay the application's lookups.
"""

import asyncio
import ipaddress
import socket
import ssl
import sys
from contextlib import suppress
from functools import partial

from aioelect._util.threads import call_in_new_thread


async def dial(protocol: asyncio.BaseProtocol, host: str, port: int, tls: ssl.SSLContext | None) -> asyncio.Transport:
    """Connect to the first address of `host` that works. If none does, raise the `OSError` of the last."""
    loop = asyncio.get_running_loop()
    connect = partial(loop.create_connection, lambda: protocol, ssl=tls, server_hostname=host if tls else None)
    *others, last = await _addresses(host, port)
    for address in others:
        try:
            return (await connect(address, port))[0]
        except ssl.SSLError:  # the server has answered, and the next address would only hide this error
            raise
        except OSError:
            continue
    return (await connect(last, port))[0]


async def _addresses(host: str, port: int) -> list[str]:
    if _must_use_resolver_of(asyncio.get_running_loop()):
        return [host]
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    return await call_in_new_thread(partial(_look_up, host, port))


def _must_use_resolver_of(loop: asyncio.AbstractEventLoop) -> bool:
    if isinstance(loop, asyncio.BaseEventLoop):
        return type(loop).getaddrinfo is not asyncio.BaseEventLoop.getaddrinfo  # a subclass has replaced the resolver
    # gevent's threads and lookups would hang, because uvloop never lets other greenlets run.
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and any(map(monkey.is_module_patched, ("queue", "socket", "threading"))))


def _look_up(host: str, port: int) -> list[str]:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    # This only formats each address. Unlike the address's first field, the result includes an IPv6 scope.
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    return [socket.getnameinfo(address, numeric)[0] for *_, address in found]
