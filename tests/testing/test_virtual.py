"""Virtual time."""

import asyncio
import time

import pytest

from aioelect import ConfigurationError
from aioelect.testing import Deadlock, suspend, virtual_time
from support.virtual import forever


def test_deadlock() -> None:
    with pytest.raises(Deadlock):
        virtual_time(forever)()


@virtual_time
async def test_time_waits_for_threads() -> None:
    await asyncio.wait_for(asyncio.to_thread(time.sleep, 0.05), 3600)


@virtual_time
async def test_no_processes() -> None:
    with pytest.raises(RuntimeError, match="virtual time"):
        await asyncio.create_subprocess_exec("true")


def test_suspend_needs_virtual_time() -> None:
    with pytest.raises(ConfigurationError, match="virtual_time"):
        suspend(1)
