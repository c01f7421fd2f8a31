"""examples/job_table.py."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from support.commands import PATIENCE, Shell
from support.wait import eventually


@pytest.mark.full
async def test_each_job_is_finished_once_despite_a_crash(shell: Shell, tmp_path: Path) -> None:
    instances = [shell.example("job_table.py", TTL="8", EVERY="2") for _ in range(3)]
    for instance in instances:
        await instance.says("started")
    first = await eventually(lambda: next((one for one in instances if "running job" in one.out), None), PATIENCE)
    first.process.kill()
    instances.remove(first)
    second = await eventually(
        lambda: next((one for one in instances if "became the leader" in one.out), None), PATIENCE
    )
    second.process.terminate()
    assert await second.exited() == 0
    assert second.out.count("running job") == second.out.count("finished job")

    with closing(sqlite3.connect(tmp_path / "jobs.db", timeout=30)) as db:
        await eventually(lambda: not db.execute("SELECT * FROM jobs WHERE done IS NULL").fetchall(), PATIENCE)
        assert [job for (job,) in db.execute("SELECT job FROM log WHERE what = 'done'")] == list(range(1, 13))


@pytest.mark.full
async def test_backlog_of_jobs_that_never_await_is_finished_in_one_term(shell: Shell) -> None:
    backlog = {
        "await asyncio.sleep(0.1 * EVERY)": "time.sleep(0.02)",
        "time.time() + number * EVERY / 2": "number",
        "range(1, 13)": "range(1, 301)",
    }
    instance = shell.edited_example("job_table.py", backlog, TTL="5")
    await instance.says("finished job 300")
    assert instance.out.count("became the leader") == 1
    assert instance.out.count("running job") == 300


@pytest.mark.full
@pytest.mark.parametrize(
    ("failure", "count"),
    [("raise ValueError", 1), ("raise ValueError", 2), ("os._exit(1)", 3)],
    ids=["raises in the only instance", "raises in both instances", "ends two of three instances"],
)
async def test_job_that_always_fails_is_kept_and_blocks_no_other(
    shell: Shell, tmp_path: Path, failure: str, count: int
) -> None:
    bad_job = {"await asyncio.sleep(0.1 * EVERY)": f"if job == 3: {failure}"}
    instances = [shell.edited_example("job_table.py", bad_job, TTL="5", EVERY="0.2") for _ in range(count)]
    for instance in instances:
        await instance.says("started")
    with closing(sqlite3.connect(tmp_path / "jobs.db", timeout=30)) as db:
        await eventually(lambda: db.execute("SELECT id FROM jobs WHERE done IS NULL").fetchall() == [(3,)], PATIENCE)
        assert db.execute("SELECT what FROM log WHERE job = 3").fetchall() == [("begun",)] * 2


@pytest.mark.full
async def test_postponed_job_is_finished_once_it_stops_failing(shell: Shell, tmp_path: Path) -> None:
    edits = {"await asyncio.sleep(0.1 * EVERY)": "assert job != 3 or os.path.exists('fixed')", "+ 300": "+ 3"}
    await shell.edited_example("job_table.py", edits, TTL="5", EVERY="0.2").says("finished job 4")
    (tmp_path / "fixed").touch()
    with closing(sqlite3.connect(tmp_path / "jobs.db", timeout=30)) as db:
        await eventually(lambda: not db.execute("SELECT * FROM jobs WHERE done IS NULL").fetchall(), PATIENCE)
