"""Child processes that communicate in JSON lines, can be paused or killed, and never outlive the tests.

A child that runs `aioelect` code is a script given as text::

    with Child('''
        emit(event="up", pid=os.getpid())
        for command in commands():
            emit(echo=command)
    ''') as child:
        await child.expect(event="up")
        child.send(do="this")

`emit(**fields)` sends one line to the test, and `commands()` iterates over the lines that the test sends. The parent
records the arrival time of each line in a separate thread, so a blocked event loop does not distort the times.

On Linux, a child is killed when the *thread* that started it exits (PR_SET_PDEATHSIG). Always start children and
servers from the main thread, not from a thread pool.
"""

import contextlib
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from support.wait import eventually, eventually_sync

# A prefix for commands that only compute, so that they don't delay the tests that run beside them in real time.
LOW_PRIORITY = "nice", "-n", "10"
# Beside the other tests, such a command may get only 5% of a core, so a minute of computing can take twenty.
LOW_PRIORITY_TIMEOUT = 1800

# setpriv exists only on Linux. A preexec_fn is not used because Python 3.12+ warns about it in threaded programs.
_TIE = ("setpriv", "--pdeathsig", "KILL", "--") if shutil.which("setpriv") else ()

# The process keeps root's file access, because the programs are installed in root's home directory.
_AS_NOBODY = (
    *("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--"),
)

# A shell script that waits until its input is closed, and then kills the processes that have the variable named by $1.
_JANITOR = 'read line; kill -s KILL $(grep -lz "^$1=" /proc/[0-9]*/environ | cut -d / -f 3)'

_PRELUDE = """
import json, os, sys
def emit(**fields):
    sys.stdout.write(json.dumps(fields) + "\\n")
    sys.stdout.flush()
def commands():
    for line in sys.stdin:
        yield json.loads(line)
"""


def spawn(argv: Sequence[str | Path], *, refuses_root: bool = False, **options: Any) -> "subprocess.Popen[bytes]":
    """Start a process that Linux kills when this process exits for any reason. The PID is that of the program.

    If the tests run as root and `refuses_root` is true, the program runs as the user "nobody".
    """
    user = _AS_NOBODY if refuses_root and os.geteuid() == 0 else ()
    return subprocess.Popen([*user, *_TIE, *argv], start_new_session=True, **options)


@contextlib.contextmanager
def killing_descendants() -> Iterator[None]:
    """Kill the processes that were started during the block, when it ends or this process dies. This needs Linux.

    They are recognized by an inherited environment variable, so this also finds the workers of a server, and commands
    that were not started with `spawn()`. Servers still need `spawn()`, because some overwrite their environment.
    """
    mark = f"TEST_RUN_{secrets.token_hex(8)}"
    argv = ["/bin/sh", "-c", _JANITOR, "sh", mark]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True):
        os.environ[mark] = "1"
        yield


def freeze(process: "subprocess.Popen[bytes]") -> None:
    """Send SIGSTOP, and wait until all threads have stopped. On a busy machine, some can still answer a request."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


@contextlib.contextmanager
def running(argv: Sequence[str | Path], *, port: int, **options: Any) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a server for the duration of a block, which starts once `port` is open. Options are passed to `spawn`."""
    with spawn(argv, stdin=subprocess.DEVNULL, **options) as process:

        def listens() -> bool:
            assert process.poll() is None, f"{argv[0]} ended with {process.returncode}"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            eventually_sync(listens, timeout=40)
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)  # also kills its worker processes


def in_environment(variables: Mapping[str, str] | None) -> list[str]:
    """Return an argv prefix that sets environment variables for the program, but not for its launcher."""
    return ["/usr/bin/env", *(f"{key}={value}" for key, value in variables.items())] if variables else []


@dataclass(frozen=True)
class Line:
    """One line that a child wrote: its fields and the monotonic time at which it arrived."""

    at: float
    fields: Mapping[str, Any]

    def __getitem__(self, key: str) -> Any:
        return self.fields[key]

    def matches(self, wanted: Mapping[str, object]) -> bool:
        """Return whether the line has all the given fields and values."""
        return all(self.fields.get(key) == value for key, value in wanted.items())


@dataclass
class Child:
    """A Python script that runs in a separate process. Use it as a context manager."""

    script: str = field(repr=False)
    args: Sequence[str] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    cwd: Path | None = None
    lines: list[Line] = field(default_factory=list, init=False, repr=False)

    def __enter__(self) -> Self:
        self._process = spawn(
            [sys.executable, "-P", "-u", "-c", _PRELUDE + textwrap.dedent(self.script), *self.args],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **self.env},
            cwd=self.cwd,
        )
        self._errors: list[bytes] = []
        self._readers = [threading.Thread(target=read, daemon=True) for read in (self._read_lines, self._read_errors)]
        for reader in self._readers:
            reader.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    @property
    def pid(self) -> int:
        """The child's process id."""
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or None while the child is running. It is negative if a signal ended the child."""
        return self._process.poll()

    @property
    def stderr(self) -> str:
        """Everything that the child has written to stderr so far."""
        return b"".join(self._errors).decode(errors="replace")

    def find(self, after: int = 0, **wanted: object) -> Line | None:
        """Return the first line from index `after` on that has the wanted fields."""
        return next((line for line in self.lines[after:] if line.matches(wanted)), None)

    async def expect(self, timeout: float = 10.0, after: int = 0, **wanted: object) -> Line:
        """Wait for a line with the given fields. On failure, the error shows the child's actual output."""
        try:
            return await eventually(lambda: self._found_or_dead(after, wanted), timeout)
        except AssertionError:
            raise AssertionError(self._report(wanted)) from None

    def expect_sync(self, timeout: float = 10.0, after: int = 0, **wanted: object) -> Line:
        """The synchronous version of `expect()`."""
        try:
            return eventually_sync(lambda: self._found_or_dead(after, wanted), timeout)
        except AssertionError:
            raise AssertionError(self._report(wanted)) from None

    def send(self, **fields: object) -> None:
        """Send one command to the child's `commands()`."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(fields).encode() + b"\n")
        self._process.stdin.flush()

    def signal(self, number: signal.Signals) -> None:
        """Send a signal."""
        self._process.send_signal(number)

    def pause(self) -> None:
        """Pause the child (SIGSTOP)."""
        self.signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the paused child (SIGCONT)."""
        self.signal(signal.SIGCONT)

    def terminate(self) -> None:
        """Ask the child to shut down (SIGTERM)."""
        self.signal(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the child (SIGKILL)."""
        self.signal(signal.SIGKILL)

    async def exited(self, timeout: float = 10.0) -> int:
        """Wait for the child to exit, and return its exit code."""
        await eventually(lambda: self.returncode is not None, timeout)
        return self._process.wait()

    def close(self) -> None:
        """Kill the child if it is still running, and close its pipes."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        self._process.wait()
        for reader in self._readers:
            reader.join(timeout=5)
        for pipe in (self._process.stdin, self._process.stdout, self._process.stderr):
            assert pipe is not None
            with contextlib.suppress(BrokenPipeError):
                pipe.close()

    def _read_lines(self) -> None:
        assert self._process.stdout is not None
        for raw in self._process.stdout:
            now = time.monotonic()
            try:
                fields = json.loads(raw)
            except ValueError:
                fields = None
            # Lines that are not JSON are kept too, because they help to diagnose a failing child.
            self.lines.append(Line(now, fields if isinstance(fields, dict) else {"text": raw.decode(errors="replace")}))

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        for raw in self._process.stderr:
            self._errors.append(raw)

    def _found_or_dead(self, after: int, wanted: Mapping[str, object]) -> Line | None:
        alive = any(reader.is_alive() for reader in self._readers)
        line = self.find(after, **wanted)
        if line is None and not alive:
            raise AssertionError(self._report(wanted))
        return line

    def _report(self, wanted: Mapping[str, object]) -> str:
        output = "\n".join(f"  {dict(line.fields)}" for line in self.lines[-20:])
        return f"no line matches {dict(wanted)} (exit code {self.returncode}). Output:\n{output}\n{self.stderr}"
