"""examples/tenant_schedules.py."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from aioelect import Scheduler
from support.commands import PATIENCE, Shell
from support.servers import Server
from support.wait import eventually


@pytest.mark.full
async def test_jobs_are_kept_in_sync_with_the_table(shell: Shell, server: Server, tmp_path: Path) -> None:
    def reports(tenant: str) -> list[str]:
        return [line for one in instances for line in one.out.splitlines() if f"report for {tenant}" in line]

    with closing(sqlite3.connect(tmp_path / "tenants.db", timeout=30, isolation_level=None)) as db:
        db.execute("CREATE TABLE tenants (id TEXT PRIMARY KEY, cron TEXT NOT NULL)")
        db.execute("INSERT INTO tenants VALUES ('acme', '* * * * * *'), ('bolt', '@yearly'), ('typo', 'often')")
        instances = [shell.example("tenant_schedules.py", EVERY="0.2") for _ in range(2)]
        for instance in instances:
            await instance.says("ignored the row of typo")
        await eventually(lambda: len(reports("acme")) >= 2, PATIENCE)
        assert not reports("bolt")
        db.execute("DELETE FROM tenants WHERE id IN ('acme', 'typo')")
        db.execute("UPDATE tenants SET cron = '* * * * * *'")

    for instance in instances:
        await instance.says("removed acme")
    before = reports("acme")
    await eventually(lambda: len(reports("bolt")) >= 3, PATIENCE)
    for instance in instances:
        instance.process.terminate()
        assert await instance.exited() == 0
    assert reports("acme") == before
    assert len(set(reports(""))) == len(reports(""))
    assert list(await Scheduler(server.url, "example-tenants").status()) == ["report-bolt"]
