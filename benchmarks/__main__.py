"""Run with `make bench`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))  # their `support` package starts the servers

from bench.main import main

main()
