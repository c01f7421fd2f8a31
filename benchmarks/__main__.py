"""Run with `make bench`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))  # the benchmarks start servers with tests/support

import support.environment  # noqa: F401 - it must come before the libraries
from benchmarks.main import main

main()
