"""A nightly clean-up that takes minutes, and runs on one instance.

    python examples/nightly.py

Start it in three terminals. Wait for 03:00 UTC, or ask for a run now:

    aioelect jobs example-nightly --run clean_up

Kill the instance that runs it, and another starts over. A finished run is not repeated.

Environment: REDIS_URL, TTL (30 seconds) and STEP (20 seconds for each step).
"""

import asyncio
import os
import signal

from redis.asyncio import Redis

from aioelect import Daily, Run, Scheduler

STEP = float(os.environ.get("STEP", "20"))

redis = Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost"))
scheduler = Scheduler(redis, "example-nightly", ttl=float(os.environ.get("TTL", "30")))


@scheduler.job(Daily("03:00"), retries=3, timeout=600)
async def clean_up(run: Run) -> None:
    """Delete what has expired. Each step is safe to repeat."""
    print(f"cleaning up for {run.due:%F}, attempt {run.attempt}", flush=True)
    for table in ("sessions", "carts", "uploads"):
        await asyncio.sleep(STEP)  # stands for a slow search
        await run.term.renew()  # prove the lock again before each side effect
        print(f"deleted old {table}", flush=True)
    print("finished", flush=True)


async def main() -> None:
    """Run the scheduler until the process is asked to stop."""
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, scheduler.stop)
    print("waiting for 03:00 UTC", flush=True)
    await scheduler.run()


if __name__ == "__main__":
    asyncio.run(main())
