"""Fixtures for the tests of the metrics."""

from pathlib import Path

import pytest

from support.metrics import Registry


@pytest.fixture
def registry() -> Registry:
    return Registry()


@pytest.fixture(params=["single-process", "multi-process"])
def each_mode(request: pytest.FixtureRequest, tmp_path: Path) -> dict[str, str]:
    """The environment variables that select each mode of prometheus-client."""
    return {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)} if request.param == "multi-process" else {}
