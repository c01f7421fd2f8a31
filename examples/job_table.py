"""The leader looks for due jobs in a table every 5 s. It claims each job in the database, and then runs it.

    python examples/job_table.py [jobs.db]

Start it in three terminals, and stop the leader. After Ctrl-C or SIGTERM it finishes its job, and another instance
takes over at once. After `kill -9` that takes up to one ttl, and the new leader repeats the interrupted job, since it
was claimed with an older token. For jobs on a fixed schedule, see nightly.py.

Environment variables: REDIS_URL; TTL (default 15) and EVERY (5), in seconds.
"""

import asyncio
import os
import signal
import sqlite3
import sys
import time
from contextlib import closing

from redis.asyncio import Redis

from aioelect import Elector, Term
from aioelect.fencing import SqliteGuard

EVERY = float(os.environ.get("EVERY", "5"))
SCHEMA = """
CREATE TABLE IF NOT EXISTS jobs (id INTEGER PRIMARY KEY, due REAL, claimed_by INTEGER DEFAULT 0, done REAL);
CREATE TABLE IF NOT EXISTS log (job INTEGER, token INTEGER, what TEXT);
"""
CLAIM = """
UPDATE jobs SET claimed_by = :token WHERE id = (
    SELECT id FROM jobs WHERE done IS NULL AND due <= :now AND claimed_by < :token ORDER BY due LIMIT 1
) RETURNING id
"""


def claim(guard: SqliteGuard, term: Term) -> int | None:
    """Claim one due job, and return its id; None if there is none.

    If this instance no longer leads, it gets LeaseLost or StaleToken instead of a job.
    """
    with guard.transaction(term) as db:
        row = db.execute(CLAIM, {"token": term.token, "now": time.time()}).fetchone()
        if row is None:
            return None
        db.execute("INSERT INTO log VALUES (?, ?, 'begun')", (row[0], term.token))
        return int(row[0])


def finish(guard: SqliteGuard, term: Term, job: int) -> None:
    """Record that the job is done. This raises the same errors if this instance no longer leads."""
    with guard.transaction(term) as db:
        db.execute("UPDATE jobs SET done = ? WHERE id = ?", (time.time(), job))
        db.execute("INSERT INTO log VALUES (?, ?, 'done')", (job, term.token))


async def run(job: int) -> None:
    """Replace this with your own job. It may be interrupted and run again, so make it safe to repeat."""
    await asyncio.sleep(0.1 * EVERY)
    print(f"ran job {job}", flush=True)


async def main(path: str) -> None:
    """Campaign until the process is stopped."""
    redis = Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost"))
    elector = Elector(redis, "example-scheduler", ttl=float(os.environ.get("TTL", "15")))
    for number in (signal.SIGTERM, signal.SIGINT):
        # The current job is finished. Then the lock is released, and another instance leads at once.
        asyncio.get_running_loop().add_signal_handler(number, elector.stop)

    with closing(sqlite3.connect(path)) as db:
        db.executescript(SCHEMA)
        jobs = [(number, time.time() + number * EVERY / 2) for number in range(1, 13)]  # sample jobs
        with db:
            db.executemany("INSERT OR IGNORE INTO jobs (id, due) VALUES (?, ?)", jobs)
        guard = SqliteGuard(db)

        async def work(term: Term) -> None:
            print(f"leads with token {term.token}", flush=True)
            async for _ in term.every(EVERY):
                while not term.stopping and (job := claim(guard, term)) is not None:
                    print(f"runs job {job}", flush=True)
                    await run(job)
                    finish(guard, term, job)

        print("campaigns", flush=True)
        try:
            await elector.run(work)
            print("has stepped down", flush=True)
        finally:
            await redis.aclose()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "jobs.db"))
