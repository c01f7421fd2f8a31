"""The checks of `aioelect doctor` for a SQLite file."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from aioelect import FencedLock
from aioelect.stores import SqliteStore
from support.processes import Child

TIMEOUT = 30


async def severities(store: SqliteStore) -> dict[str, str]:
    return {finding.check: finding.severity for finding in await store.diagnose(timeout=TIMEOUT)}


@pytest.fixture(autouse=True)
def mounts(proc: Path) -> Path:
    return proc / "self/mounts"


async def test_new_file_passes_all_checks_and_is_not_created(store: SqliteStore, path: Path) -> None:
    assert await severities(store) == {"filesystem": "ok", "journal": "ok", "permissions": "ok"}
    assert not path.exists()


async def test_network_file_system_is_an_error(tmp_path: Path, mounts: Path) -> None:
    mounts.write_text(f"/dev/sda1 / ext4 rw 0 0\nnas:/ {tmp_path}/my\\040share nfs4 rw 0 0\n")
    (tmp_path / "link").symlink_to(tmp_path / "my share")
    assert (await severities(SqliteStore(tmp_path / "link/locks.db")))["filesystem"] == "error"
    assert (await severities(SqliteStore(tmp_path / "my share.db")))["filesystem"] == "ok"


async def test_unknown_file_system_is_only_a_note(store: SqliteStore, mounts: Path) -> None:
    mounts.unlink()
    assert (await severities(store))["filesystem"] == "note"


@pytest.mark.parametrize("suffix", ["", "-locks"])
async def test_wal_mode_is_an_error_until_the_store_switches_it_off(store: SqliteStore, suffix: str) -> None:
    async with FencedLock(store, "stock"):
        pass
    await store.aclose()
    with closing(sqlite3.connect(f"{store.path}{suffix}")) as other:
        other.executescript("PRAGMA journal_mode = WAL; PRAGMA user_version = 1")
        assert (await severities(store))["journal"] == "error"
    async with FencedLock(store, "stock"):
        assert (await severities(store))["journal"] == "ok"


async def test_missing_directory_is_an_error(tmp_path: Path) -> None:
    assert (await severities(SqliteStore(tmp_path / "missing/locks.db")))["path"] == "error"


@pytest.mark.full
async def test_read_only_directory_is_an_error() -> None:
    script = """
        import asyncio
        from aioelect.stores import SqliteStore

        store, loop = SqliteStore("/usr/locks.db"), asyncio.new_event_loop()
        loop.run_until_complete(store.diagnose(timeout=30))  # imports what it needs while it still has the rights
        if os.getuid() == 0:
            os.setuid(65534)
        finding = loop.run_until_complete(store.diagnose(timeout=30))[-1]
        emit(severity=finding.severity, message=finding.message)
    """
    with Child(script) as child:
        await child.expect(TIMEOUT, severity="error", message="this user can't read and write /usr")
