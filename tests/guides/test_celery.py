"""The tasks of docs/guides/blocking.md, on a real worker with Celery's default settings."""

import gzip
import os
import re
import sys
from pathlib import Path

import psycopg
import pytest

from aioelect import FencedLock
from aioelect.fencing import fence_table_sql
from support.commands import PATIENCE, Command, Shell
from support.guides import GUIDES, read_block
from support.postgres import execute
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


@pytest.fixture
def worker(shell: Shell, server: Server, postgres: str, tmp_path: Path) -> Command:
    replacements = {
        "redis://localhost": server.url,
        "://localhost/app": postgres.removeprefix("postgresql"),
        "default_retry_delay=5": "default_retry_delay=0.1",
    }
    execute(postgres, TABLES + fence_table_sql())
    return start_worker(shell, tmp_path, read_block("blocking.md", "def pay(", replacements))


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
