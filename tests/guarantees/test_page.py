"""Each cell of docs/stores/guarantees.md links to a test that runs on the stores of its column."""

import importlib
import inspect
import re
from pathlib import Path
from typing import Any

from guarantees.checks import QUORUMS, REDIS

HERE = Path(__file__).parent
PAGE = (HERE.parents[1] / "docs/stores/guarantees.md").read_text()
TARGETS = re.findall(r"^\[(\w+)\]: \.\./\.\./tests/guarantees/(\w+)\.py#(\w+)$", PAGE, re.MULTILINE)
LINK = re.compile(r"\[([^][]+)\]\[(\w+)\]")

COLUMNS = {
    "Redis": set(REDIS) - {"min_replicas"},
    "Redis with `min_replicas`": {"min_replicas"},
    "`QuorumStore`": set(QUORUMS),
    "`PostgresStore`": {"postgres"},
    "`AdvisoryStore`": {"advisory"},
    "`EtcdStore`": {"etcd"},
    "`KubernetesStore`": {"kubernetes"},
}


def kinds_of(test: Any) -> set[str]:
    return {param.values[0] for mark in test.pytestmark if mark.args[0] == "kind" for param in mark.args[1]}


def test_each_cell_has_a_test() -> None:
    tests = {key: getattr(importlib.import_module(f"guarantees.{module}"), name) for key, module, name in TARGETS}
    table = next(block for block in PAGE.split("\n\n") if block.startswith("|"))
    (_, *columns), _, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
    assert columns == list(COLUMNS)
    for fault, *cells in rows:
        for column, cell in zip(columns, cells, strict=True):
            if cell == "not tested" and "clocks" in fault:
                continue
            links = LINK.findall(cell)
            assert COLUMNS[column] <= {kind for _, key in links for kind in kinds_of(tests[key])}, (fault, column)
            for text, key in links:
                source = inspect.getsource(tests[key])
                assert text != "safe" or not re.search("assert_overlap|assert_fenced", source), (fault, column)
                assert text != "ttl/3" or "assert_overlap_until_renewal" in source, (fault, column)


def test_each_test_is_linked() -> None:
    sources = "".join(path.read_text() for path in HERE.glob("test_*.py"))
    assert set(re.findall(r"async def (test_\w+)", sources)) == {name for _, _, name in TARGETS}
    assert {key for _, key in LINK.findall(PAGE)} == {key for key, _, _ in TARGETS}
