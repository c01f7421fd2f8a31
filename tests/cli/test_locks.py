"""`ls`, `show`, `watch`, `step-down` and `release`."""

import json
import signal
from unittest.mock import ANY

import pytest
from redis.asyncio import Redis

from aioelect import Elector, FencedLock, LeaseLost, Semaphore
from support.commands import PATIENCE, Shell
from support.proxy import Proxy
from support.wait import eventually


async def test_ls_lists_the_locks_of_one_prefix(shell: Shell, redis: Redis) -> None:
    name = "[bold]:smile:" + "x" * 150
    async with FencedLock(redis, name, identity="pod-a", prefix="shop") as term:
        _, row = (await shell.call("ls", "--prefix=shop")).out.splitlines()
        assert row.split()[:3] == [name, "pod-a", str(term.token)]
        assert (await shell.call("ls")).out == "nothing is held\n"


async def test_show_prints_the_leader_and_its_metadata(shell: Shell, redis: Redis) -> None:
    async with Elector(redis, "web", identity="pod-a", metadata={"port": "80"}).lead() as term:
        holder = {"identity": "pod-a", "token": term.token, "remaining": ANY, "metadata": {"port": "80"}}
        assert json.loads((await shell.call("show", "web", "--json")).out) == [{"name": "web", "holder": holder}]


async def test_show_lists_the_permits_of_a_semaphore(shell: Shell, redis: Redis) -> None:
    async with Semaphore(redis, "api", permits=2), Semaphore(redis, "api", permits=2), FencedLock(redis, "api#other"):
        shown = json.loads((await shell.call("show", "api", "--json")).out)
        assert [lock["name"] for lock in shown] == ["api#0", "api#1"]


@pytest.mark.full
async def test_watch_survives_an_outage(shell: Shell, redis: Redis, proxy: Proxy) -> None:
    watch = shell.aioelect("watch", "--every=0.05", "--store", proxy.url)
    async with FencedLock(redis, "job", identity="pod-a") as term:
        await watch.says("pod-a")
        proxy.black_hole()
        await watch.says("aioelect: ")
    proxy.heal()
    await watch.says("nobody")
    watch.process.send_signal(signal.SIGINT)
    assert (await watch.exited(), watch.out) == (130, f"job: pod-a, token {term.token}\njob: nobody\n")


async def test_step_down_ends_the_term_of_a_leader(shell: Shell, redis: Redis) -> None:
    async with Elector(redis, "web") as elector, FencedLock(redis, "job"):
        term = await elector.wait_elected()
        await shell.call("step-down", "web")
        await eventually(lambda: term.stopping, PATIENCE)
        assert "as a lock" in (await shell.call("step-down", "job", code=1)).err


async def test_release_needs_the_token(shell: Shell, redis: Redis) -> None:
    term = await FencedLock(redis, "job").acquire()
    await shell.call("release", "job", f"--token={term.token - 1}", code=1)
    await term.renew()
    await shell.call("release", "job", f"--token={term.token}")
    with pytest.raises(LeaseLost):
        await term.renew()
    await term.release()


async def test_release_explains_that_a_store_does_not_support_it(shell: Shell) -> None:
    command = await shell.call("release", "job", "--token=1", "--store=postgresql://localhost/app", code=64)
    assert "PostgresStore can't take a lock away" in command.err
