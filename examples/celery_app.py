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

from aioelect import blocking
from aioelect.blocking.redispy import Lock

URL = os.environ.get("REDIS_URL", "redis://localhost")

app = Celery(broker=URL, backend=URL)
app.conf.worker_proc_alive_timeout = 60
redis = Redis.from_url(URL)
indexing = blocking.Lease(URL, "example:index", ttl=300)


# The task waits for its turn. With a `wait`, it would also need `autoretry_for` and `max_retries=None`. The name
# function receives all of the task's arguments, including `self` with `bind=True`.
@app.task(name="pay")
@blocking.FencedLock(URL, lambda order_id, amount: f"example:order:{order_id}")  # noqa: ARG005
def pay(order_id: int, amount: int) -> None:
    """Add a payment to an order. Without the lock, concurrent payments would overwrite each other.

    A task that has lost its lock still writes. To reject that write, use a guard, as docs/guides/blocking.md does.
    """
    paid = int(redis.get(f"example:paid:{order_id}") or 0)
    time.sleep(0.05)
    redis.set(f"example:paid:{order_id}", paid + amount)


@app.task(name="index")
def index() -> str:
    """Index the new documents, or skip if another task is doing so."""
    term = indexing.try_acquire()
    if term is None:
        return "skipped"
    try:
        for document in redis.sdiff(["example:documents", "example:indexed"]):
            time.sleep(0.05)  # simulates indexing it
            term.renew()  # a task that hangs loses the lease
            redis.sadd("example:indexed", document)  # last, so that a crash loses no document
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
    redis.delete("example:paid:7", "example:indexed", "example:pages")
    for payment in [pay.delay(7, 10) for _ in range(8)]:
        payment.get()
    print("paid:", int(redis.get("example:paid:7") or 0))

    redis.sadd("example:documents", "one", "two")
    with indexing:
        print("while the lease is held, the task is", index.delay().get())
    index.delay().get()
    print("documents indexed:", redis.scard("example:indexed"))

    import_page.delay(1).get()
    while redis.exists("example:import"):
        time.sleep(0.05)
    print("pages imported:", redis.llen("example:pages"))


if __name__ == "__main__":
    main()
