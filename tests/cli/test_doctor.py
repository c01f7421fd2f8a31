"""`aioelect doctor`. The checks of each store are tested with that store."""

import json
from pathlib import Path

import pytest
from redis.asyncio import Redis

from aioelect import FencedLock
from aioelect.stores import SqliteStore
from support.commands import Shell
from support.proxy import Proxy
from support.rules import Command
from support.servers import Server, free_port


async def examine(shell: Shell, url: str, code: int) -> dict[str, str]:
    doctor = await shell.call("doctor", "--json", "--store", url, code=code)
    return {finding["check"]: finding["severity"] for finding in json.loads(doctor.out)}


async def test_healthy_server_passes_and_keeps_no_permanent_key(shell: Shell, server: Server) -> None:
    assert "appendonly is off" in (await shell.call("doctor")).out
    assert all(server.call("PTTL", key) != -1 for key in server.call("KEYS", "*"))


async def test_trial_lock_works_on_a_store_other_than_redis(shell: Shell, tmp_path: Path) -> None:
    store = SqliteStore(tmp_path / "locks.db")
    async with FencedLock(store, "stock"):
        assert (await examine(shell, f"sqlite:///{store.path}", 0))["lock"] == "ok"
    await store.aclose()


@pytest.mark.full
async def test_held_trial_lock_is_a_warning(shell: Shell, server: Server, redis: Redis) -> None:
    async with FencedLock(redis, "aioelect-doctor", ttl=120):
        assert (await examine(shell, server.url, 1))["lock"] == "warning"


async def test_failed_release_is_an_error(shell: Shell, own_server: Server) -> None:
    own_server.call("ACL", "SETUSER", "default", "-@all", "+@scripting", "+@read", "+set", "+pexpire", "+time", "+zrem")
    doctor = await shell.call("doctor", "--store", own_server.url, code=2)
    assert "could not be released" in doctor.out


@pytest.mark.full
async def test_one_failed_renewal_is_an_error(shell: Shell, server: Server, proxy: Proxy) -> None:
    def is_renewal(command: Command) -> bool:
        return command.name.startswith("EVAL") and bool(server.call("EXISTS", "aioelect:{aioelect-doctor}"))

    renewal = proxy.request(is_renewal).drop()
    assert (await examine(shell, proxy.url, 2))["lock"] == "error"
    assert renewal.hits


@pytest.mark.full
async def test_unreachable_store_is_reported_once(shell: Shell) -> None:
    assert await examine(shell, f"redis://127.0.0.1:{free_port()}", 2) == {"lock": "error"}
