"""The event loop with virtual time."""

import asyncio
import time

import pytest

from aioelect import ConfigurationError
from aioelect.testing import Deadlock, suspend, virtual_time
from support.virtual import forever


def test_waiting_forever_raises_deadlock() -> None:
    with pytest.raises(Deadlock):
        virtual_time(forever)()


@virtual_time
async def test_time_does_not_jump_while_a_thread_is_running() -> None:
    await asyncio.wait_for(asyncio.to_thread(time.sleep, 0.05), 3600)


@virtual_time
async def test_starting_a_subprocess_raises() -> None:
    with pytest.raises(RuntimeError, match="virtual time"):
        await asyncio.create_subprocess_exec("true")


def test_suspend_raises_outside_virtual_time() -> None:
    with pytest.raises(ConfigurationError, match="virtual_time"):
        suspend(1)
