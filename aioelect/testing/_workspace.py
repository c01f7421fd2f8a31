"""A temporary folder and a process group that are cleaned up when this process exits, even if it is killed."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

# A shell script that waits until this process writes a line or exits, and then deletes the folder and kills the process
# group. It ignores SIGHUP, because the kernel sends that signal to the group if this process exits while a member of
# the group is stopped.
_JANITOR = 'trap "" HUP INT TERM; read line; rm -rf -- "$1"; kill -s KILL 0'


class Workspace(NamedTuple):
    """A temporary folder and a process group. To start a process in the group, pass `process_group=workspace.group`."""

    folder: Path
    group: int


@contextmanager
def temporary_workspace() -> Iterator[Workspace]:
    """Create a folder and a process group. When the block ends, delete the folder and kill the group's processes.

    Ctrl-C in the terminal does not reach those processes.
    """
    pid = os.getpid()
    folder = tempfile.mkdtemp(prefix="aioelect-")
    janitor = subprocess.Popen(["/bin/sh", "-c", _JANITOR, "sh", folder], stdin=subprocess.PIPE, process_group=0)  # noqa: S603
    try:
        yield Workspace(Path(folder), janitor.pid)
    finally:
        if os.getpid() == pid:  # only the parent process cleans up, not a forked child
            janitor.communicate(b"\n")
