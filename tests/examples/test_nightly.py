"""examples/nightly.py, in real processes."""

from pathlib import Path

import pytest
from redis.asyncio import Redis

from aioelect import Scheduler
from support.processes import Child
from support.servers import Server
from support.wait import eventually

EXAMPLE = Path(__file__).parents[2] / "examples" / "nightly.py"


@pytest.mark.full
async def test_another_instance_repeats_the_run_after_a_crash(server: Server, redis: Redis) -> None:
    def instance(**env: str) -> Child:
        script = "import runpy; runpy.run_path(sys.argv[1], run_name='__main__')"
        return Child(script, [str(EXAMPLE)], {"REDIS_URL": server.url, **env})

    async def is_scheduled() -> bool:
        return any(status.next_run for status in (await scheduler.status()).values())

    scheduler = Scheduler(redis, "example-nightly")
    with instance(TTL="3", STEP="600") as first:
        await eventually(is_scheduled, 30)
        await scheduler.request_run("clean_up")
        await eventually(lambda: any("cleaning up" in line["text"] for line in first.lines), 30)
        first.kill()
    with instance(STEP="0") as second:
        await second.expect(30, text="finished\n")
        second.terminate()
        assert await second.exited(30) == 0
    assert "attempt 1" not in second.lines[1]["text"]
    assert (await scheduler.status())["clean_up"].last_success
