"""The tasks of docs/guides/blocking.md, on a real worker with Celery's default settings."""

import gzip
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from aioelect import FencedLock
from aioelect.fencing import fence_table_sql
from support.commands import PATIENCE, Command, Shell
from support.guides import GUIDES, read_block, replace_all
from support.pgbouncer import pgbouncer, via
from support.postgres import Postgres, execute
from support.proxy import Proxy, can_drop_packets
from support.servers import Server
from support.transcripts import read_outputs
from support.wait import eventually

TABLES = """
CREATE TABLE orders (id INT PRIMARY KEY, paid INT);
CREATE TABLE payments (id INT PRIMARY KEY, order_id INT, amount INT);
INSERT INTO orders VALUES (7, 0), (8, 0);
"""
FOR_SLOW_MACHINES = "app.conf.worker_proc_alive_timeout = 60"


def start_worker(shell: Shell, folder: Path, code: str) -> Command:
    (folder / "tasks.py").write_text(code + FOR_SLOW_MACHINES)
    return shell.python("-m", "celery", "-A", "tasks", "worker", "--concurrency=4", "--loglevel=info")


def payments(server: Server, postgres: str) -> str:
    """Return the printed program, with a shorter delay between retries."""
    replacements = {
        "redis://localhost": server.url,
        "://localhost/app": postgres.removeprefix("postgresql"),
        "default_retry_delay=5": "default_retry_delay=0.1",
    }
    return read_block("blocking.md", "def pay(", replacements)


@pytest.fixture
def worker(shell: Shell, server: Server, postgres: str, tmp_path: Path) -> Command:
    execute(postgres, TABLES + fence_table_sql())
    return start_worker(shell, tmp_path, payments(server, postgres))


async def send(shell: Shell, code: str) -> None:
    assert await shell.python("-c", f"from tasks import *\n{code}").exited() == 0


async def wait_for_log(worker: Command, text: str, times: int) -> None:
    await eventually(lambda: worker.out.count(text) >= times, PATIENCE)


def printed_by_tasks(log: str) -> list[str]:
    return sorted(re.findall(r"WARNING/ForkPoolWorker-\d+\] (order .*)", log))


@pytest.mark.full
async def test_first_tasks_wait_for_the_lock_and_log_what_the_guide_shows(
    shell: Shell, server: Server, tmp_path: Path
) -> None:
    (shown,) = read_outputs(GUIDES / "blocking.md", "celery -A tasks worker")
    url = {"redis://localhost": server.url}
    decorated = read_block("blocking.md", "def ship(", {**url, "from tasks import app": ""})
    worker = start_worker(shell, tmp_path, read_block("blocking.md", "def write_receipt(", url) + decorated)
    async with FencedLock(server.url, "order:7", ttl=600):
        assert await shell.python("tasks.py").exited() == 0
        await send(shell, "ship.delay(7); ship.delay(8)")
        await wait_for_log(worker, "succeeded", 1)
        assert printed_by_tasks(worker.out) == ["order 8 is shipped"]
    await wait_for_log(worker, "succeeded", 3)
    assert printed_by_tasks(worker.out) == [*printed_by_tasks(shown), "order 7 is shipped", "order 8 is shipped"]
    assert (tmp_path / "receipt-7.txt").read_text() == "Paid\n"


async def test_each_payment_of_a_burst_is_counted_once(
    worker: Command, shell: Shell, server: Server, postgres: str
) -> None:
    async with FencedLock(server.url, "order:7", ttl=600):
        await send(shell, "for number in [*range(8), 0]: pay.delay(7, number, 10)")  # one is delivered twice
        await wait_for_log(worker, "received", 9)
        assert execute(postgres, "SELECT * FROM payments") == []
    await wait_for_log(worker, "succeeded", 9)

    assert execute(postgres, "SELECT id FROM payments ORDER BY id") == [(number,) for number in range(8)]
    assert execute(postgres, "SELECT * FROM orders ORDER BY id") == [(7, 80), (8, 0)]


async def test_rejected_payment_is_retried_more_than_three_times(worker: Command, shell: Shell, postgres: str) -> None:
    await send(shell, "with guard.transaction(2**62, resource='order:7'): pass\npay.delay(7, 1, 10)")
    await wait_for_log(worker, "Retry in 0.1s: StaleToken", 5)
    execute(postgres, "DELETE FROM aioelect_fence")
    await wait_for_log(worker, "succeeded", 1)
    assert execute(postgres, "SELECT paid FROM orders WHERE id = 7") == [(10,)]


async def test_payment_is_retried_after_the_database_has_closed_its_connection(
    worker: Command, shell: Shell, postgres: str
) -> None:
    others = "FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with psycopg.connect(postgres) as blocker:
        blocker.execute("LOCK TABLE payments")
        await send(shell, "pay.delay(7, 1, 10)")
        await eventually(lambda: execute(postgres, f"SELECT pg_terminate_backend(pid) {others}"), PATIENCE)
        await wait_for_log(worker, "Retry in 0.1s: OperationalError", 1)
    await wait_for_log(worker, "succeeded", 1)
    assert execute(postgres, "SELECT paid FROM orders WHERE id = 7") == [(10,)]


async def check_payments(postgres: str, count: int) -> None:
    """Wait until order 7 has `count` payments of 10, and check the totals."""
    await eventually(lambda: execute(postgres, "SELECT count(*) FROM payments") == [(count,)], PATIENCE)
    assert execute(postgres, "SELECT * FROM orders ORDER BY id") == [(7, 10 * count), (8, 0)]


async def test_payments_reach_the_new_primary_although_the_pool_has_connected_to_the_old_one(
    shell: Shell, server: Server, make_postgres: Callable[..., Postgres], tmp_path: Path
) -> None:
    old, new = make_postgres(), make_postgres()
    execute(new.url, TABLES + fence_table_sql())
    old.follow(new)
    async with Proxy(old, raw=True) as address:
        worker = start_worker(shell, tmp_path, payments(server, via(old.url, address.port)))
        await send(shell, "for number in range(20): pay.delay(7, number, 10)")
        await eventually(lambda: address.accepted >= 4, PATIENCE)  # one for each of the worker's processes
        await wait_for_log(worker, "ReadOnlySqlTransaction", 20)
        address.upstream = new  # as with a change in DNS, the open connections stay
        await check_payments(new.url, 20)


@pytest.mark.skipif(not can_drop_packets(), reason="needs a socket filter")
async def test_payment_is_retried_if_the_database_vanishes_during_its_query(
    shell: Shell, server: Server, shared_postgres: Postgres, postgres: str, tmp_path: Path
) -> None:
    execute(postgres, TABLES + fence_table_sql())
    async with Proxy(shared_postgres, raw=True) as network:
        query = network.request(lambda command: b"INSERT INTO payments" in command.args[0]).drop()
        worker = start_worker(shell, tmp_path, payments(server, via(postgres, network.port)))
        await send(shell, "pay.delay(7, 1, 10)")
        await eventually(lambda: query.hits, PATIENCE)
        with network.dropping_packets():
            await wait_for_log(worker, "Retry in", 1)
            network.cut()
        await check_payments(postgres, 1)


async def test_payments_are_retried_while_the_database_is_read_only(
    shell: Shell, server: Server, make_postgres: Callable[..., Postgres], tmp_path: Path
) -> None:
    def set_read_only(value: str) -> None:
        execute(url, f"ALTER SYSTEM SET default_transaction_read_only = {value}")
        execute(url, "SELECT pg_reload_conf()")

    url = make_postgres().url
    execute(url, TABLES + fence_table_sql())
    set_read_only("on")
    worker = start_worker(shell, tmp_path, payments(server, url))
    await send(shell, "for number in range(20): pay.delay(7, number, 10)")
    await wait_for_log(worker, "ReadOnlySqlTransaction", 1)
    set_read_only("off")
    await check_payments(url, 20)


async def test_payments_are_recorded_through_pgbouncer(
    shell: Shell, server: Server, postgres: str, tmp_path: Path
) -> None:
    execute(postgres, TABLES + fence_table_sql())
    with pgbouncer(postgres, sessions=1) as url:
        start_worker(shell, tmp_path, payments(server, url))
        await send(shell, "for number in range(60): pay.delay(7, number, 10)")  # psycopg prepares only repeated queries
        await check_payments(postgres, 60)


CRASH_ONCE = """
import os, pathlib, signal

def crash_once():
    if not os.path.exists("crashed"):
        pathlib.Path("crashed").touch()
        signal.raise_signal(signal.SIGKILL)
"""


@pytest.mark.parametrize("indent", [8, 4], ids=["before the commit", "after the commit"])
async def test_payment_whose_process_is_killed_is_recorded_once(
    shell: Shell, server: Server, postgres: str, tmp_path: Path, indent: int
) -> None:
    execute(postgres, TABLES + fence_table_sql())
    code = replace_all(payments(server, postgres), {") as term": ", ttl=5) as term"})
    worker = start_worker(shell, tmp_path, CRASH_ONCE + code + " " * indent + "crash_once()\n")
    await send(shell, "pay.delay(7, 1, 10)")
    await wait_for_log(worker, "SIGKILL", 1)
    await wait_for_log(worker, "succeeded", 1)
    await check_payments(postgres, 1)


DIGESTS_TASK = """
from celery import Celery

app = Celery("tasks", broker=os.environ["REDIS_URL"])
send_digests = app.task(acks_late=True, reject_on_worker_lost=True)(send_digests)

def deliver(address):
    if address == 5:
        crash_once()
    pathlib.Path(f"digest-{address}").touch()
"""


@pytest.mark.full
@pytest.mark.parametrize(("options", "sent"), [("wait=0, ttl=600", 5), ("ttl=15", 20)], ids=["skips", "waits"])
async def test_repetition_of_a_killed_task_finishes_only_if_it_waits_for_the_lock(
    shell: Shell, server: Server, tmp_path: Path, options: str, sent: int
) -> None:
    replacements = {
        "redis://localhost": server.url,
        "wait=0": options,
        '("ada@example.com", "bob@example.com")': "range(20)",
        'print("sending a digest to", address)': "deliver(address)",
        "\nsend_digests()": CRASH_ONCE + DIGESTS_TASK,
    }
    worker = start_worker(shell, tmp_path, read_block("blocking.md", "def send_digests(", replacements))
    await send(shell, "send_digests.delay()")
    await wait_for_log(worker, "SIGKILL", 1)
    await wait_for_log(worker, "succeeded", 1)
    assert len(list(tmp_path.glob("digest-*"))) == sent


# It stands in for a dump that is still running when its task is stopped, unless the file "quick" exists.
PG_DUMP = """#!/bin/sh
echo rows
test -e quick && exit
touch dumping
exec sleep 600
"""


def pipeline(worker: Command) -> list[int]:
    return [pid for pid, line in worker.family().items() if line.startswith(("bash", "sleep", "gzip"))]


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("stop", ["revoke", "soft time limit", "hard time limit"])
async def test_pipeline_of_a_stopped_task_ends_before_its_lock_is_free(
    shell: Shell, server: Server, tmp_path: Path, stop: str
) -> None:
    code = read_block("blocking.md", "def back_up(", {"redis://localhost": server.url})
    (tmp_path / "tasks.py").write_text(code + FOR_SLOW_MACHINES)
    (tmp_path / "pg_dump").write_text(PG_DUMP)
    (tmp_path / "pg_dump").chmod(0o700)
    command = "-m", "celery", "-A", "tasks", "worker", "--concurrency=1", "--loglevel=info"
    worker = shell.python(*command, PATH=f"{tmp_path}:{os.environ['PATH']}")
    await send(shell, "back_up.apply_async(task_id='first')")
    await eventually(lambda: (tmp_path / "dumping").exists() and len(pipeline(worker)) == 3, PATIENCE)

    # A time limit might pass before the pipeline has started, so the test sends the signals of Celery's two limits.
    number = {"revoke": "SIGTERM", "soft time limit": "SIGUSR1", "hard time limit": "SIGKILL"}[stop]
    await send(shell, f"app.control.revoke('first', terminate=True, signal={number!r})")
    async with FencedLock(server.url, "backup", wait=PATIENCE):
        assert not pipeline(worker)
    assert not (tmp_path / "latest.gz").exists()

    (tmp_path / "quick").touch()
    await send(shell, "back_up.delay()")
    await wait_for_log(worker, "succeeded", 1)
    assert gzip.decompress((tmp_path / "latest.gz").read_bytes()) == b"rows\n"
