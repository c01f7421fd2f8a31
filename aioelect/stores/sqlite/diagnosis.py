"""The checks of `aioelect doctor` for a SQLite file.

None of the checks opens the file, because closing it again would drop the file locks that this process holds.
"""

import os
import re
from pathlib import Path

from aioelect._core.store import Finding

MOUNT_TABLE = Path("/proc/self/mounts")

# The types of file system through which another machine, or the host of a virtual machine, can reach the same file.
_SHARED = re.compile(
    r"nfs4?|cifs|smb3|afs|ceph|lustre|gpfs|gfs2|ocfs2|9p|virtiofs|vboxsf"
    r"|fuse\.(sshfs|glusterfs|ceph-fuse|s3fs|gcsfuse|rclone|vmhgfs-fuse|grpcfuse)"
)


def diagnose(path: Path) -> list[Finding]:
    """Check the file, which doesn't have to exist yet. This function blocks."""
    path = Path(os.path.realpath(path))  # SQLite keeps its journal beside the target of a symbolic link
    return [_check_file_system(path), _check_journal(path), _check_permissions(path)]


def _check_file_system(path: Path) -> Finding:
    kind = _file_system_type(path)
    advice = "SQLite's locks are safe only on a local disk. Elsewhere, two instances can hold the same lock."
    if kind is None:
        return Finding("note", "filesystem", "can't determine the type of the file system", advice)
    if _SHARED.fullmatch(kind):
        message = f"the file is on a network or shared file system ({kind})"
        return Finding("error", "filesystem", message, f"{advice} Move the file, or use another store.")
    return Finding("ok", "filesystem", f"the file system is {kind}")


def _file_system_type(path: Path) -> str | None:
    """Return the type of the innermost mount that contains the path. Return None if there is no Linux mount table."""
    try:
        lines = os.fsdecode(MOUNT_TABLE.read_bytes()).splitlines()
    except OSError:
        return None
    types = {}
    for line in lines:
        _, escaped, kind, *_ = line.split(" ")
        mount_point = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), escaped)
        types[Path(mount_point)] = kind
    return next((types[candidate] for candidate in (path, *path.parents) if candidate in types), None)


def _check_journal(path: Path) -> Finding:
    # The "-wal" file exists while a connection uses WAL mode. If no connection does, the mode is harmless, because the
    # store switches back to the rollback journal when it connects.
    if os.path.lexists(f"{path}-wal"):
        advice = (
            "New instances can't connect, and SQLite before 3.51.3 can corrupt the file. Stop all processes that have "
            "the file open. The next instance that starts will switch back to the rollback journal."
        )
        return Finding("error", "journal", "the file has been switched to WAL mode", advice)
    return Finding("ok", "journal", "WAL mode is not in use")


def _check_permissions(path: Path) -> Finding:
    if not os.path.lexists(path.parent):
        advice = "Create the directory, or correct the path."
        return Finding("error", "permissions", f"the directory {path.parent} is missing or inaccessible", advice)
    existing = filter(os.path.exists, (path.parent, path, Path(f"{path}-journal")))
    if denied := [str(needed) for needed in existing if not os.access(needed, os.R_OK | os.W_OK)]:
        advice = "Every instance needs read and write access to the directory, the file and its journal."
        return Finding("error", "permissions", f"this user can't read and write {', '.join(denied)}", advice)
    return Finding("ok", "permissions", "this user can write the file and its directory")
