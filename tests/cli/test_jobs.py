"""`aioelect jobs`."""

import json
from datetime import datetime, timedelta

from redis.asyncio import Redis

from aioelect.scheduler import Scheduler
from support.commands import PATIENCE, Shell
from support.wait import eventually


async def test_request_and_status(shell: Shell, redis: Redis) -> None:
    scheduler = Scheduler(redis, "shop")

    @scheduler.job(timedelta(days=365))
    async def cleanup() -> None:
        raise OSError("disk full")

    async def is_scheduled() -> bool:
        return any(job.next_run for job in (await scheduler.status()).values())

    async def has_run() -> bool:
        return any(job.last_run for job in (await scheduler.status()).values())

    async with scheduler.running():
        await eventually(is_scheduled, PATIENCE)
        await shell.call("jobs", "shop", "--run", "cleanup")
        await eventually(has_run, PATIENCE)

    table = (await shell.call("jobs", "shop")).out
    assert "failed" in table and "cleanup: OSError: disk full" in table
    job = json.loads((await shell.call("jobs", "shop", "--json")).out)["cleanup"]
    assert datetime.fromisoformat(job["next_run"]) > datetime.fromisoformat(job["last_run"]["started"])


async def test_unknown_scheduler_or_job_is_reported(shell: Shell) -> None:
    assert "no jobs" in (await shell.call("jobs", "shop", code=1)).err
    assert "no job 'typo'" in (await shell.call("jobs", "shop", "--run", "typo", code=64)).err
