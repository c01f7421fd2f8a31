"""Run with `make bench`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))  # the benchmarks start servers with tests/support

from benchmarks.main import main

main()
