"""Real etcd clusters on free ports, whose members can be killed or paused."""

from __future__ import annotations

import base64
import json
import os
import shutil
import signal
import ssl
import subprocess
import tempfile
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any, Self

from support.processes import freeze, spawn
from support.programs import find_program
from support.servers import free_port
from support.wait import eventually_sync

_UNCHECKED = ssl.create_default_context()
_UNCHECKED.check_hostname, _UNCHECKED.verify_mode = False, ssl.CERT_NONE


class Member:
    """One member of the cluster. Its methods are synchronous, and block briefly."""

    def __init__(self, cluster: Etcd, number: int) -> None:
        self.name = f"m{number}"
        self.port, self.peer = free_port(), free_port()
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """The URL that clients connect to."""
        return f"{self._cluster.scheme}://127.0.0.1:{self.port}"

    @property
    def peer_url(self) -> str:
        """The URL that the other members connect to."""
        return f"http://127.0.0.1:{self.peer}"

    def start(self) -> None:
        """Start the member. A restarted member keeps its data."""
        with (self._cluster.folder / f"{self.name}.log").open("ab") as log:
            self._process = spawn(
                [find_program("etcd"), *self._cluster.options(self)], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill(self) -> None:
        """Kill the member (SIGKILL)."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def pause(self) -> None:
        """Pause the member (SIGSTOP), so that it accepts connections but never responds."""
        assert self._process is not None
        freeze(self._process)

    def resume(self) -> None:
        """Resume the paused member (SIGCONT)."""
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def ask(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Send a request to the member's JSON gateway, and return the response."""
        request = urllib.request.Request(f"{self.url}/v3/{path}", json.dumps(body).encode())  # noqa: S310 - a local URL
        with urllib.request.urlopen(request, timeout=5, context=_UNCHECKED) as response:  # noqa: S310
            result: dict[str, Any] = json.load(response)
        return result

    def leads(self) -> bool:
        """Return whether the member reports that it is the cluster's leader."""
        try:
            result = self.ask("maintenance/status", {})
        except OSError:
            return False
        return bool(result.get("leader", "") == result["header"]["member_id"])

    def serves(self) -> bool:
        """Return whether the member can serve a linearizable read, which requires a quorum."""
        try:
            self.ask("kv/range", {"key": "eA=="})
        except OSError:
            return False
        return True


class Etcd:
    """A cluster with the given number of members. Use it as a context manager, which waits until it is ready."""

    def __init__(self, members: int = 1, *, scheme: str = "http", **settings: object) -> None:
        self.scheme = scheme
        self.settings = {
            "heartbeat-interval": 50,
            "election-timeout": 500,
            "log-level": "error",
            **{name.replace("_", "-"): value for name, value in settings.items()},
        }
        self.user: str | None = None  # "user:password", for `control`
        self.folder = Path(tempfile.mkdtemp(prefix="aioelect-etcd-"))
        self.members = [Member(self, number) for number in range(members)]

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def start(self) -> None:
        """Start all members, and wait until they serve requests."""
        for member in self.members:
            member.start()
        for member in self.members:
            eventually_sync(member.serves, timeout=20)

    def restart(self, *, keep_data: bool) -> None:
        """Kill all members and start them again, with or without their data."""
        for member in self.members:
            member.kill()
            if not keep_data:
                shutil.rmtree(self.folder / member.name)
        self.start()

    def __exit__(self, *exc_info: object) -> None:
        for member in self.members:
            member.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def urls(self) -> list[str]:
        """The client URLs of all members."""
        return [member.url for member in self.members]

    @property
    def leader(self) -> Member:
        """The current leader."""
        return eventually_sync(lambda: next((member for member in self.members if member.leads()), None), timeout=20)

    def options(self, member: Member) -> list[str]:
        """Return the command-line options for a member."""
        cluster = ",".join(f"{other.name}={other.peer_url}" for other in self.members)
        settings = {
            "name": member.name,
            "data-dir": self.folder / member.name,
            "listen-client-urls": member.url,
            "advertise-client-urls": member.url,
            "listen-peer-urls": member.peer_url,
            "initial-advertise-peer-urls": member.peer_url,
            "initial-cluster": cluster,
            "unsafe-no-fsync": "true",
            **self.settings,
        }
        return [f"--{name}={value}" for name, value in settings.items()]

    def keys(self, start: str = "") -> list[str]:
        """Return all keys that begin with `start`."""
        return self.control("get", "--prefix", "--keys-only", start).split()

    def leases(self) -> list[str]:
        """Return the IDs of all leases."""
        return [lease["ID"] for lease in self.members[0].ask("lease/leases", {}).get("leases", ())]

    def restore(self, backup: Path) -> None:
        """Restore a backup into a single-member cluster. The member must be stopped."""
        (member,) = self.members
        shutil.rmtree(self.folder / member.name)
        settings = self.options(member)
        wanted = ("--name", "--data-dir", "--initial-cluster=", "--initial-advertise-peer-urls")
        self.control("snapshot", "restore", str(backup), *(word for word in settings if word.startswith(wanted)))

    def empty(self) -> None:
        """Delete all keys and leases."""
        first = self.members[0]
        everything = {"key": base64.b64encode(b"\0").decode(), "range_end": base64.b64encode(b"\0").decode()}
        first.ask("kv/deleterange", everything)
        for lease in self.leases():
            try:
                first.ask("lease/revoke", {"ID": lease})
            except urllib.error.HTTPError:
                pass  # the lease has already expired

    def control(self, *words: str) -> str:
        """Run `etcdctl`, and return its output."""
        user = ["--user", self.user] if self.user else []
        done = subprocess.run(
            [find_program("etcdctl"), "--endpoints", ",".join(self.urls), *user, *words],
            env={**os.environ, "ETCDCTL_API": "3"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout
