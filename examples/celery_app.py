"""Celery tasks under locks: one per order, one that skips if it is already running, and a chain under one lock.

    pip install "celery[redis]"
    celery -A celery_app worker --concurrency 4   # in this folder
    python celery_app.py                          # sends the tasks

Set REDIS_URL to use another server than redis://localhost.
"""

import os
import time

from celery import Celery
from redis import Redis

from aioelect import NotAcquired, blocking
from aioelect.blocking.redispy import Lock

URL = os.environ.get("REDIS_URL", "redis://localhost")

app = Celery(broker=URL, backend=URL)
app.conf.worker_proc_alive_timeout = 60
redis = Redis.from_url(URL)
indexing = blocking.Lease(URL, "example:index", ttl=300)


# Celery's default retry delay is 180 s. The name function receives all of the task's arguments, including `self` with
# `bind=True`.
@app.task(name="pay", autoretry_for=[NotAcquired], default_retry_delay=0.1, max_retries=None)
@blocking.FencedLock(URL, lambda order_id, amount: f"example:order:{order_id}", wait=0)  # noqa: ARG005
def pay(order_id: int, amount: int) -> None:
    """Add a payment to an order. Without the lock, concurrent payments would overwrite each other."""
    paid = int(redis.get(f"example:paid:{order_id}") or 0)
    time.sleep(0.05)
    redis.set(f"example:paid:{order_id}", paid + amount)


@app.task(name="index")
def index() -> str:
    """Index documents until the queue says "end", or skip if another task is doing so."""
    term = indexing.try_acquire()
    if term is None:
        return "skipped"
    try:
        while redis.blpop(["example:batches"]) != (b"example:batches", b"end"):
            term.renew()  # a task that hangs loses the lease
    finally:
        term.release()
    return "indexed"


@app.task(name="import_page")
def import_page(page: int, token: str | None = None) -> None:
    """Import a page, and queue the next. The first task acquires the lock, and the last one releases it."""
    lock = Lock(redis, "example:import", timeout=300)
    if token:
        lock.local.token = token.encode()
        lock.reacquire()
    elif not lock.acquire(blocking=False):
        return
    redis.rpush("example:pages", page)
    if page < 3:
        import_page.delay(page + 1, lock.local.token.decode())
    else:
        lock.release()


def main() -> None:
    """Send the tasks, and print their effects."""
    redis.delete("example:paid:7", "example:batches", "example:pages")
    for payment in [pay.delay(7, 10) for _ in range(8)]:
        payment.get()
    print("paid:", int(redis.get("example:paid:7") or 0))

    first = index.delay()
    while not (holder := indexing.holder()):
        time.sleep(0.05)
    print(f"indexing on {holder.identity}, so a second task is {index.delay().get()}")
    redis.rpush("example:batches", "one", "two", "end")
    first.get()

    import_page.delay(1).get()
    while redis.exists("example:import"):
        time.sleep(0.05)
    print("pages imported:", redis.llen("example:pages"))


if __name__ == "__main__":
    main()
