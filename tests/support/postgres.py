"""A real PostgreSQL server, and helpers for its databases."""

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

import psycopg
import trustme

from support.processes import in_environment, spawn
from support.programs import find_program
from support.servers import ServerFailed, free_port
from support.wait import eventually_sync


class Postgres:
    """One server process on a free port of 127.0.0.1. Its methods are synchronous, and block briefly."""

    def __init__(
        self, *, version: str | None = None, environment: Mapping[str, str] | None = None, **settings: object
    ) -> None:
        self._variables = in_environment(environment)
        self._programs = find_program("postgres", version).parent
        self.folder = Path(tempfile.mkdtemp(prefix="aioelect-pg-"))
        self.port = free_port()
        self._settings = settings
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        try:
            self._initdb()
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @property
    def url(self) -> str:
        """The URL for connecting as the superuser."""
        return f"postgresql://postgres@127.0.0.1:{self.port}/postgres"

    @property
    def log(self) -> str:
        """The contents of the server's log."""
        path = self.folder / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def start(self, timeout: float = 20.0) -> None:
        """Start the server, and wait until it responds."""
        give_up = time.monotonic() + timeout
        settings = {
            "listen_addresses": "127.0.0.1",
            "port": self.port,
            "unix_socket_directories": "",
            "fsync": "off",
            "max_connections": 200,
            "dynamic_shared_memory_type": "mmap",  # stored in the data folder, so a crash leaves nothing behind
            **self._settings,
        }
        options = [f"--{key}={value}" for key, value in settings.items()]
        self._process = self._run("postgres", "-D", self.folder / "data", *options)
        while not self._responds():
            if self._process.poll() is not None or time.monotonic() > give_up:
                raise ServerFailed(f"PostgreSQL did not start:\n{self.log[-2000:]}")
            time.sleep(0.01)

    def stop(self) -> None:
        """Shut the server down cleanly. Sessions are closed, and the data is kept."""
        self._end(signal.SIGINT)

    def crash(self) -> None:
        """Stop the server immediately, as in a crash. The next start recovers from the write-ahead log."""
        self._end(signal.SIGQUIT)

    def follow(self, primary: "Postgres") -> None:
        """Replace the data with a copy of the primary's, and restart as its standby."""
        self.stop()
        data = self.folder / "data"
        shutil.rmtree(data)
        options = "--write-recovery-conf", "--checkpoint=fast", "--no-sync"
        if self._run("pg_basebackup", "-d", primary.url, "-D", data, *options).wait(60):
            raise ServerFailed(f"pg_basebackup failed:\n{self.log}")
        self.start()

    def promote(self) -> None:
        """Turn this standby into a primary."""
        assert execute(self.url, "SELECT pg_promote()") == [(True,)]

    def enable_tls(self, certificate: trustme.LeafCert) -> None:
        """Restart the server with a certificate. It still accepts connections without TLS."""
        data = self.folder / "data"
        path = data / "server.pem"
        path.touch(0o600)
        os.chown(path, data.stat().st_uid, data.stat().st_gid)
        certificate.private_key_and_cert_chain_pem.write_to_path(path)
        for setting in "ssl = on", "ssl_cert_file = 'server.pem'", "ssl_key_file = 'server.pem'":
            execute(self.url, f"ALTER SYSTEM SET {setting}")
        self.stop()
        self.start()

    def close(self) -> None:
        """Stop the server, and remove its folder."""
        self._end(signal.SIGQUIT)
        shutil.rmtree(self.folder, ignore_errors=True)

    def _end(self, number: signal.Signals) -> None:
        if self._process is None:
            return
        self._process.send_signal(number)
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process = None

    def _initdb(self) -> None:
        made = self._run(
            "initdb", "-D", self.folder / "data", "-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync"
        )
        if made.wait(60):
            raise ServerFailed(f"initdb failed:\n{self.log}")

    def _run(self, program: str, *arguments: object) -> "subprocess.Popen[bytes]":
        argv = [*self._variables, str(self._programs / program), *map(str, arguments)]
        environment = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}
        with (self.folder / "log").open("ab") as log:
            return spawn(
                argv,
                refuses_root=True,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env=environment,
            )

    def _responds(self) -> bool:
        with suppress(psycopg.OperationalError):
            execute(self.url, "SELECT 1")
            return True
        return False


@contextmanager
def database(url: str) -> Iterator[str]:
    """Create a database on the server at `url`, and yield its URL. Drop it on exit, even if it has open sessions."""
    name = f"aioelect_{secrets.token_hex(6)}"
    execute(url, f'CREATE DATABASE "{name}"')
    try:
        yield urlsplit(url)._replace(path=f"/{name}").geturl()
    finally:
        execute(url, f'DROP DATABASE "{name}" WITH (FORCE)')


def execute(url: str, statement: str, *parameters: object) -> list[tuple[Any, ...]]:
    """Execute one statement synchronously on a new connection, and return its rows."""
    with psycopg.connect(url, autocommit=True, connect_timeout=5) as connection:
        cursor = connection.execute(statement.encode(), parameters or None)
        return cursor.fetchall() if cursor.description else []


def sessions(url: str) -> list[int]:
    """Return the PIDs of the sessions in a database, oldest first. The session that runs this query is excluded."""
    rows = execute(
        url,
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
        " ORDER BY backend_start",
    )
    return [pid for (pid,) in rows]


def end_sessions(url: str) -> None:
    """End all sessions in a database, as a restart of the server does. Fail if there are none."""
    pids = sessions(url)
    assert pids
    for pid in pids:
        execute(url, "SELECT pg_terminate_backend(%s)", pid)
    eventually_sync(lambda: set(pids).isdisjoint(sessions(url)), 30)


@contextmanager
def hanging(*pids: int) -> Iterator[None]:
    """Pause the given sessions for the duration of a block, so that they accept requests but never respond."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
