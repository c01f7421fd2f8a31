"""examples/celery_app.py."""

import os
import sys

import pytest

from support.commands import EXAMPLES, Shell


@pytest.mark.full
async def test_tasks_exclude_each_other_on_a_prefork_worker(shell: Shell) -> None:
    path = os.pathsep.join([str(EXAMPLES), *sys.path])
    command = "-m celery -A celery_app worker --pool prefork --concurrency 4"
    shell.start(sys.executable, *command.split(), PYTHONPATH=path)
    example = shell.example("celery_app.py")
    assert await example.exited(140) == 0
    assert example.out.splitlines() == [
        "paid: 80",
        "while the lease is held, the task is skipped",
        "documents indexed: 2",
        "pages imported: 3",
    ]
