"""A temporary folder and a process group that are cleaned up when this process exits, even if it is killed."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

# `read` returns when this process writes a line or exits. SIGHUP is ignored because the kernel sends it to the group if
# one of its members is stopped at that moment.
_JANITOR = 'trap "" HUP INT TERM; read line; rm -rf -- "$1"; kill -s KILL 0'


class Workspace(NamedTuple):
    """Start processes with `process_group=workspace.group`, and write files to `workspace.folder`."""

    folder: Path
    group: int


@contextmanager
def temporary_workspace() -> Iterator[Workspace]:
    """Create a workspace for the duration of a block. Ctrl-C in the terminal does not reach its processes."""
    pid, folder = os.getpid(), tempfile.mkdtemp(prefix="aioelect-")
    janitor = subprocess.Popen(["/bin/sh", "-c", _JANITOR, "sh", folder], stdin=subprocess.PIPE, process_group=0)  # noqa: S603
    try:
        yield Workspace(Path(folder), janitor.pid)
    finally:
        if os.getpid() == pid:  # only the parent process cleans up, not a forked child
            janitor.communicate(b"\n")
