"""Numbers the calls of `RedisGuard`, so that the server can recognize a request that is repeated or late.

All calls of a term have the same token, so the token can't order them. As with Raft's client sessions (Ongaro,
"Consensus: Bridging Theory and Practice", section 6.3), each sender makes one call at a time with increasing numbers,
and the server remembers the last number of each sender.
"""

import asyncio
import functools
import itertools
import os
import secrets
import threading
from typing import NamedTuple
from weakref import WeakValueDictionary

# All guards share these, because an application may create a guard for each call.
_numbers = itertools.count(1)
_turns: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()


class Call(NamedTuple):
    """Identifies a call to guarded.lua.

    Attributes:
        sender: names the token, the process and the thread. Successive event loops of a thread are one sender.
        number: higher than the numbers of the sender's earlier calls.
        id: a random value. Clones of a virtual machine count alike, but must not take each other's calls for their own.
    """

    sender: str
    number: int
    id: str


UNNUMBERED = Call("", 0, "")
"""For a call that needs no order. The server doesn't record it, because its number is never the highest."""


def turn(token: int, key: str) -> asyncio.Lock:
    """Return the mutex that a call holds until its reply, so that a call with a higher number can't overtake it."""
    return _turns.setdefault((asyncio.get_running_loop(), token, key), asyncio.Lock())


def next_call(token: int) -> Call:
    """Number a call. The caller must hold its `turn()`."""
    sender = f"{token}:{_process_name(os.getpid())}:{threading.get_ident():x}"
    return Call(sender, next(_numbers), secrets.token_hex(4))


@functools.cache
def _process_name(_pid: int) -> str:
    """Return a random name for this process. Because of the argument, a forked child gets a name of its own."""
    return secrets.token_hex(8)
