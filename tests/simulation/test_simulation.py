"""aioelect keeps its promises in simulated deployments. A failure prints its seed and its timeline."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

BATCH = 20


def simulate(*args: str, hash_seed: str = "0") -> str:
    """Run the simulator in a process of its own, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "simulation", *args],
        cwd=Path(__file__).parents[1],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return done.stdout


def test_a_few_seeds_keep_all_promises() -> None:
    simulate("2-5")


def test_tokens_rise_although_one_server_of_a_quorum_is_ahead() -> None:
    simulate("1", "--scenario", "fast-clock")
