"""Real ZooKeeper servers."""

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from kazoo.client import KazooClient

from support.ensemble import Ensemble, Member
from support.programs import find_jars, find_program
from support.wait import eventually_sync

_JARS = "zookeeper zookeeper-jute commons-io metrics-core slf4j-api slf4j-simple snappy-java"
_NETTY = "buffer codec common handler resolver transport transport-native-epoll transport-native-unix-common"


class ZooKeeper(Ensemble):
    """A standalone server, or an ensemble."""

    @property
    def hosts(self) -> list[str]:
        return [f"127.0.0.1:{member.port}" for member in self.members]

    def command(self, member: Member) -> list[str]:
        settings = {
            "tickTime": 2000,
            "initLimit": 10,
            "syncLimit": 2,
            "dataDir": member.data,
            "clientPort": member.port,
            "clientPortAddress": "127.0.0.1",
            "secureClientPort": member.tls_port,
            "secureClientPortAddress": "127.0.0.1",
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "ssl.keyStore.location": self.certificate_file,
            "ssl.trustStore.location": self.ca_file,
            "ssl.clientAuth": "none",
            "admin.enableServer": "false",
            "4lw.commands.whitelist": "srvr,mntr",
            "forceSync": "no",  # a killed process loses nothing that it has written
            "preAllocSize": 1024,
        }
        if len(self.members) > 1:
            settings |= {f"server.{m.number}": f"127.0.0.1:{m.peer_port}:{m.election_port}" for m in self.members}
        (member.data / "myid").write_text(str(member.number))
        (member.data / "zoo.cfg").write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        options = ["-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dzookeeper.jmx.log4j.disable=true"]
        names = [*_JARS.split(), *(f"netty-{part}" for part in _NETTY.split())]
        jars = ":".join(map(str, find_jars("libzookeeper-java", names)))
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return [str(find_program("java")), *options, "-cp", jars, main, str(member.data / "zoo.cfg")]

    def start(self) -> None:
        super().start()
        if len(self.members) > 1:
            eventually_sync(self._is_complete, timeout=120)

    def role(self, member: Member) -> str | None:
        status = _ask(member, b"srvr")
        if "Mode: " not in status:
            return None
        return "follower" if "Mode: follower" in status else "leader"

    def put(self, key: str, data: bytes) -> None:
        with self.client() as client:
            client.ensure_path(f"/{key}")
            client.set(f"/{key}", data)

    def delete(self, prefix: str) -> None:
        with self.client() as client:
            client.sync("/")
            client.delete(f"/{prefix}", recursive=True)

    @contextmanager
    def client(self) -> Iterator[KazooClient]:
        client = KazooClient(self.hosts)
        client.start(timeout=30)
        try:
            yield client
        finally:
            client.stop()
            client.close()

    def _is_complete(self) -> bool:
        """Return whether all others follow one leader. A member that was paused reports its old role for a while."""
        followers = len(self.members) - 1
        if not any(f"zk_synced_followers\t{followers}\n" in _ask(member, b"mntr") for member in self.members):
            return False
        return Counter(map(self.role, self.members)) == Counter(leader=1, follower=followers)


def _ask(member: Member, command: bytes) -> str:
    """Return the reply to a four-letter command, or an empty string if there is none."""
    try:
        with socket.create_connection(("127.0.0.1", member.port), timeout=2) as connection:
            connection.sendall(command)
            with connection.makefile() as reply:
                return reply.read()
    except OSError:
        return ""
