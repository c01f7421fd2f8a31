"""The check that leaves a benchmark out. `make bench ARGS=--quick` tests the cases, which need other libraries."""

from pathlib import Path

import pytest

from benchmarks.programs import check_programs


def test_mysqld_in_path_is_not_enough_for_the_mysql_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mysqld").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("support.programs.CACHE", tmp_path / "empty")
    with pytest.raises(LookupError, match="run `make servers`"):
        check_programs("mysql")
