"""Runs the `aioelect` command and the examples as real processes, in the same way as a user."""

import os
import secrets
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from support.guides import replace_all
from support.processes import spawn
from support.wait import eventually

AIOELECT = Path(sys.executable).with_name("aioelect")
EXAMPLES = Path(__file__).parents[2] / "examples"
PATIENCE = 50.0


class Command:
    """A process whose output is written to files. `close()` kills the process and all its descendants."""

    def __init__(self, folder: Path, *argv: str | Path, **env: str) -> None:
        self._mark = secrets.token_hex(8)
        self._out, self._err = folder / f"{self._mark}.out", folder / f"{self._mark}.err"
        with self._out.open("ab") as out, self._err.open("ab") as err:
            env = {**os.environ, **env, "TEST_FAMILY": self._mark}
            self.process = spawn(argv, stdin=subprocess.PIPE, stdout=out, stderr=err, env=env, cwd=folder)

    @property
    def out(self) -> str:
        return self._out.read_text()

    @property
    def err(self) -> str:
        return self._err.read_text()

    async def says(self, text: str, timeout: float = PATIENCE) -> None:
        """Wait until the text appears on stdout or stderr."""
        with suppress(AssertionError):
            await eventually(lambda: text in self.out + self.err or self.process.poll() is not None, timeout)
        assert text in self.out + self.err, self.out + self.err

    async def exited(self, timeout: float = PATIENCE) -> int:
        """Wait for the process to exit, check that it printed no traceback, and return its exit code."""
        await eventually(lambda: self.process.poll() is not None, timeout)
        assert "Traceback" not in self.err, self.err
        return self.process.wait()

    def family(self) -> dict[int, str]:
        """Return the command lines of the process and its running descendants, by PID. This works only on Linux."""
        found = {}
        for pid in filter(str.isdigit, os.listdir("/proc") if sys.platform == "linux" else ()):  # noqa: PTH208
            with suppress(OSError):
                if self._mark.encode() in Path(f"/proc/{pid}/environ").read_bytes():
                    found[int(pid)] = Path(f"/proc/{pid}/cmdline").read_text()
        return found

    def close(self) -> None:
        with self.process:
            self.process.kill()
        for pid in self.family():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class Shell:
    """Starts commands in a folder, with the address of a server in their environment."""

    def __init__(self, folder: Path, url: str) -> None:
        self._folder = folder
        self._env = {"AIOELECT_STORE": url, "REDIS_URL": url}
        self._commands: list[Command] = []

    def start(self, *argv: str | Path, **env: str) -> Command:
        self._commands.append(Command(self._folder, *argv, **(self._env | env)))
        return self._commands[-1]

    def python(self, *args: str, **env: str) -> Command:
        """Run Python with both of its streams in `out`, in the order in which a terminal would show them."""
        return self.start("sh", "-c", 'exec "$@" 2>&1', "sh", sys.executable, "-u", *args, **env)

    def aioelect(self, *args: str, **env: str) -> Command:
        return self.start(AIOELECT, *args, **env)

    def example(self, script: str, *args: str, **env: str) -> Command:
        return self.start(sys.executable, "-P", EXAMPLES / script, *args, **env)

    def edited_example(self, script: str, replacements: dict[str, str], *args: str, **env: str) -> Command:
        """Run an example as a reader might have changed it. Each key of `replacements` must occur in it."""
        code = replace_all((EXAMPLES / script).read_text(), replacements)
        return self.start(sys.executable, "-P", "-c", code, *args, **env)

    async def call(self, *args: str, code: int = 0) -> Command:
        """Run `aioelect` to completion, and check the exit code."""
        command = self.aioelect(*args)
        assert await command.exited() == code, command.out + command.err
        return command

    def close(self) -> None:
        for command in self._commands:
            command.close()
