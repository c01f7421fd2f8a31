"""Fixtures for `SqliteStore`."""

from pathlib import Path

import pytest

from aioelect.stores import SqliteStore


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "locks.db"


@pytest.fixture
def store(path: Path) -> SqliteStore:
    return SqliteStore(path)
