"""The first deploy of docs/guides/migrating.md, beside redis-py's own lock."""

import asyncio

import pytest
from redis.asyncio import Redis

from aioelect import Elector, FencedLock
from support.commands import PATIENCE
from support.guides import load_block
from support.servers import Server
from support.wait import eventually


async def test_first_deploy_excludes_an_old_instance_that_arrives_while_it_waits(redis: Redis) -> None:
    sell = 'await redis.decr("qty")'
    guide = load_block("migrating.md", "first_deploy", {'print("changing the stock")': sell})
    old = redis.lock("stock", timeout=600)
    await redis.set("qty", 10)

    async with FencedLock(redis, "stock"):
        selling = asyncio.create_task(guide.first_deploy(redis))
        await asyncio.wait([selling], timeout=0.2)
        await redis.delete("stock")  # as if the wait had outlasted the old lock's timeout
        assert await old.acquire(blocking=False)
    await asyncio.wait([selling], timeout=0.2)
    assert await redis.get("qty") == b"10"

    await old.release()
    await selling
    assert await redis.get("qty") == b"9"


async def test_new_leader_waits_for_the_old_one_and_then_excludes_it(
    redis: Redis, server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    replacements = {"Redis()": f"Redis.from_url({server.url!r})", "asyncio.run(main())": ""}
    guide = load_block("migrating.md", "work", replacements)
    old = redis.lock("old-leader", timeout=600)
    await old.acquire()

    async with guide.redis, Elector(redis, "leader").running(guide.work) as elector:
        await elector.wait_elected()
        await asyncio.sleep(0.2)
        assert not capsys.readouterr().out
        await old.release()
        await eventually(lambda: "leading" in capsys.readouterr().out, PATIENCE)
        assert not await old.acquire(blocking=False)
    assert await old.acquire(blocking_timeout=PATIENCE)
