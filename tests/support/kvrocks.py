"""Apache Kvrocks, a Redis-compatible server. It is configured so that scripts may access only declared keys."""

from support.servers import Server

VERSION = "kvrocks-2.14"


class Kvrocks(Server):
    """One Kvrocks process. Unlike Redis, it keeps its data when it is killed."""

    def __init__(self) -> None:
        super().__init__(version=VERSION)

    def _configuration(self) -> str:
        return f"bind 127.0.0.1\nport {self.port}\ndir {self.folder}\nworkers 2\nlua-strict-key-accessing yes\n"

    def _arguments(self) -> list[str]:
        return ["-c", str(self.folder / "conf")]
