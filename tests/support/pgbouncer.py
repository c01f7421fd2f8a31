"""A real PgBouncer in transaction mode."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from support.processes import running
from support.programs import find_program
from support.servers import free_port

_CONFIG = """
[databases]
* = host=127.0.0.1 port={upstream} user={user}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = {sessions}
"""


def via(url: str, port: int) -> str:
    """Return the same database URL with a different port."""
    return url.replace(f":{urlsplit(url).port}/", f":{port}/")


@contextmanager
def pgbouncer(url: str, sessions: int) -> Iterator[str]:
    """Run PgBouncer with a pool of `sessions` connections to the database at `url`, and yield its URL."""
    with tempfile.TemporaryDirectory() as folder:
        port, config = free_port(), Path(folder, "pgbouncer.ini")
        server = urlsplit(url)
        config.write_text(_CONFIG.format(upstream=server.port, user=server.username, port=port, sessions=sessions))
        with running([find_program("pgbouncer"), config], port=port, refuses_root=True, stderr=subprocess.DEVNULL):
            yield via(url, port)
