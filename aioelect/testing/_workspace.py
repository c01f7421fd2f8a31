"""A temporary folder and a process group that end with this process, even if it is killed."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

# `read` returns when we write a line, or die. SIGHUP comes if a member of the group is stopped at that moment.
_JANITOR = 'trap "" HUP INT TERM; read line; rm -rf -- "$1"; kill -s KILL 0'


class Workspace(NamedTuple):
    """Start processes with `process_group=workspace.group`, and write files to `workspace.folder`."""

    folder: Path
    group: int


@contextmanager
def temporary_workspace() -> Iterator[Workspace]:
    """Make a workspace for the length of a block. The terminal's Ctrl-C doesn't reach its processes."""
    pid, folder = os.getpid(), tempfile.mkdtemp(prefix="aioelect-")
    janitor = subprocess.Popen(["/bin/sh", "-c", _JANITOR, "sh", folder], stdin=subprocess.PIPE, process_group=0)  # noqa: S603
    try:
        yield Workspace(Path(folder), janitor.pid)
    finally:
        if os.getpid() == pid:  # a forked child leaves the workspace to its parent
            janitor.communicate(b"\n")
