"""The base class of the ZooKeeper and Consul test clusters."""

import shutil
import signal
import ssl
import subprocess
import tempfile
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Self

import trustme
from cryptography.hazmat.primitives import serialization

from support.processes import freeze, spawn
from support.servers import free_port
from support.wait import eventually_sync


class Member:
    """One server process. Clients connect to `port` or `tls_port`. The other ports are for cluster traffic."""

    def __init__(self, ensemble: "Ensemble", number: int) -> None:
        self.number = number
        self.port, self.tls_port, self.peer_port, self.election_port = (free_port() for _ in range(4))
        self.data = ensemble.folder / str(number)
        self._ensemble = ensemble
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def start(self) -> None:
        self.data.mkdir(exist_ok=True)
        with self.data.with_suffix(".log").open("ab") as log:
            self._process = spawn(self._ensemble.command(self), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None

    def pause(self) -> None:
        assert self._process
        freeze(self._process)

    def resume(self) -> None:
        assert self._process
        self._process.send_signal(signal.SIGCONT)

    def serves(self) -> bool:
        assert self._process and self._process.poll() is None, self.data.with_suffix(".log").read_text()[-2000:]
        return self._ensemble.role(self) is not None


class Ensemble(ABC):
    """A cluster of real servers on free ports. Use it as a context manager.

    Each member also accepts TLS connections, with a certificate for 127.0.0.1.
    """

    def __init__(self, members: int = 1) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="aioelect-ensemble-"))
        self.members = [Member(self, number + 1) for number in range(members)]
        self.ca_file, self.certificate_file = self.folder / "ca.pem", self.folder / "server.pem"
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.ca_file)
        certificate = authority.issue_cert("127.0.0.1")
        key = serialization.load_pem_private_key(certificate.private_key_pem.bytes(), None)
        # Java reads only PKCS #8.
        pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        self.certificate_file.write_bytes(pem + certificate.cert_chain_pems[0].bytes())

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        for member in self.members:
            member.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    @property
    def port(self) -> int:
        """The first member's port, for a proxy."""
        return self.members[0].port

    @property
    def tls(self) -> ssl.SSLContext:
        """An SSL context for clients that trusts the servers' certificate."""
        return ssl.create_default_context(cafile=self.ca_file)

    @property
    def leader(self) -> Member:
        return eventually_sync(lambda: next((m for m in self.members if self.role(m) == "leader"), None), timeout=60)

    def start(self) -> None:
        """Start or resume all members, and wait until they serve requests."""
        for member in self.members:
            if member.is_running:
                member.resume()
            else:
                member.start()
        for member in self.members:
            eventually_sync(member.serves, timeout=120)

    def restart(self, *, keep_data: bool) -> None:
        for member in self.members:
            member.kill()
            if not keep_data:
                shutil.rmtree(member.data)
        self.start()

    @abstractmethod
    def command(self, member: Member) -> list[str]:
        """Write a member's configuration, and return its command line."""

    @abstractmethod
    def role(self, member: Member) -> str | None:
        """Return "leader" or "follower", or None if the member is not serving requests."""

    @abstractmethod
    def put(self, key: str, data: bytes) -> None:
        """Write a key as an operator would."""

    @abstractmethod
    def delete(self, prefix: str) -> None:
        """Delete a key, and all keys below it."""
