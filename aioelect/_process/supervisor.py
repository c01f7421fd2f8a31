"""The process between a lock's holder and its command. It runs as a script, using only the standard library.

    supervisor.py SOCKET DEADLINE GRACE SHUTDOWN_TIMEOUT foreground|background COMMAND...

DEADLINE is the time until which the lock is safely held. The supervisor kills the command and all its descendants GRACE
seconds after the deadline, SHUTDOWN_TIMEOUT seconds after the command itself has exited, or as soon as the socket is
closed or the holder has died, whichever comes first. It reads these instructions from the socket, one per line:

    deadline TIME   move the deadline; TIME is a value of `now()`
    signal N        forward a signal to the command or its process group
    stop            send SIGTERM to all processes, and kill them after GRACE seconds at the latest
    kill            kill all processes now

It writes these reports to the socket: "started PID", "failed ERRNO", "terminated" if the supervisor itself gets
SIGTERM, "leftovers" if it stops processes that a successful command has left running and, once all processes have
exited, "ended CODE". As in `subprocess`, a negative code means that the command was terminated by a signal.
"""

import errno
import math
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

_LINUX = sys.platform == "linux"
# The seconds that a command's remaining processes get to end by themselves, as part of the shutdown timeout. For
# example, a shell doesn't wait for `>(tee log)`.
_LINGER = 1.0
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_SHELLS = {"ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "ksh93", "mksh", "sh", "tcsh", "zsh"}


def now() -> float:
    """Read a clock that all processes share, and that keeps counting while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME if _LINUX else time.CLOCK_MONOTONIC)


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals to forward to the command. Signals that are ignored, as under nohup, stay ignored."""
    numbers = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2
    return [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]


def send_signal(pid: int, number: int) -> bool:
    """Signal a process, or a process group if `pid` is negative. Return whether the signal was sent."""
    try:
        os.kill(pid, number)
    except OSError:
        return False
    return True


def foreground_group() -> int | None:
    """Return the terminal's foreground process group, or None if there is no terminal."""
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None


def give_terminal(group: int) -> None:
    """Bring a process group to the foreground."""
    handler = signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # SIGTTOU would suspend a caller in the background
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        os.tcsetpgrp(terminal.fileno(), group)
    signal.signal(signal.SIGTTOU, handler)


class Supervisor:
    """Runs one command, and supervises it until all of its processes have exited."""

    def __init__(self, control: socket.socket, deadline: float, grace: float, shutdown_timeout: float) -> None:
        self._control = control
        self._deadline = deadline
        self._grace = grace
        self._shutdown_timeout = shutdown_timeout
        self._linger = _LINGER if shutdown_timeout >= 2 * _LINGER else 0.0
        self._kill_at = math.inf  # unlike the deadline, this time is not moved by renewals
        self._exited_at = math.inf  # when the command itself exited
        self._asked_to_stop = False  # whether the command's process group has received SIGTERM
        self._suspended_by: int | None = None
        self._parent = os.getppid()
        self._parent_group = os.getpgid(self._parent)
        self._code: int | None = None
        self._unread = b""
        self._wakeup, writer = socket.socketpair()
        writer.settimeout(0)
        signal.set_wakeup_fd(writer.detach(), warn_on_full_buffer=False)
        self._inputs = [self._wakeup, control]

    def run(self, command: list[str], *, foreground: bool) -> None:
        """Start the command, and obey the holder's instructions until all the command's processes have ended."""
        for number in (signal.SIGCHLD, *forwarded_signals()):
            signal.signal(number, self._on_signal)  # interrupt select(), but keep running
        # Adopt orphaned descendants, so that a process can't outlive the lock by turning itself into a daemon.
        _prctl(_PR_SET_CHILD_SUBREAPER, 1)
        try:
            self._command = self._start(command, foreground=foreground)
        except OSError as error:
            self._report(f"failed {error.errno}")
            return
        while self._reap():
            self._resume()
            waited = now() - self._exited_at
            if waited >= self._linger:
                if self._code == 0 and self._kill_at == math.inf and not self._asked_to_stop:
                    self._report("leftovers")
                self._stop(self._shutdown_timeout - waited)  # stop any processes that the command left running
            if os.getppid() != self._parent:  # the holder has died, but its forked children may keep the socket open
                self._kill_at = now()
            left = min(self._deadline + self._grace, self._kill_at) - now()
            if left <= 0:
                self._signal_all(signal.SIGKILL)  # a process forked meanwhile is killed in the next iteration
            # Sleep only briefly, because select()'s timeout doesn't advance while the machine is suspended.
            ready, _, _ = select.select(self._inputs, [], [], min(max(left, 0.005), 0.25))
            if self._wakeup in ready:
                self._wakeup.recv(4096)
            if self._control in ready:
                self._read_instructions()
        self._report(f"ended {self._code}")

    def _on_signal(self, number: int, _: object) -> None:
        if number == signal.SIGTERM:  # by default, systemd sends it to all of a service's processes at once
            self._report("terminated")

    def _start(self, command: list[str], *, foreground: bool) -> subprocess.Popen[bytes]:
        parent = os.getpid()

        def prepare() -> None:
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != parent or now() >= self._deadline:  # the lock may already be lost
                signal.raise_signal(signal.SIGKILL)
            if foreground:
                give_terminal(os.getpid())
            self._report(f"started {os.getpid()}")  # if the holder has closed the socket, SIGPIPE ends this process

        def start(argv: list[str]) -> subprocess.Popen[bytes]:
            # preexec_fn is safe, since this process has no threads.
            return subprocess.Popen(argv, close_fds=False, process_group=0, preexec_fn=prepare)  # noqa: S603, PLW1509

        try:
            return start(command)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
        # Like execvp(), pass a script without a "#!" line to the shell.
        return start(["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]])

    def _read_instructions(self) -> None:
        data = b""
        with suppress(OSError):
            data = self._control.recv(4096)
        if not data:  # the holder has died
            self._inputs.remove(self._control)
            self._kill_at = now()
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            match line.decode().split():
                case ["deadline", deadline]:
                    self._deadline = float(deadline)
                case ["signal", number]:
                    self._forward(int(number))
                case ["stop"]:
                    self._stop(self._grace)
                case ["kill"]:
                    self._kill_at = now()

    def _forward(self, number: int) -> None:
        """Signal only the command, so that it can let its workers finish, unless the whole group needs the signal."""
        pid = self._command.pid
        is_keyboard_signal = number in (signal.SIGINT, signal.SIGQUIT)  # a terminal would send it to the group
        has_exited = self._code is not None
        # A shell doesn't pass signals on, and its traps wait until its foreground program has ended.
        if is_keyboard_signal or has_exited or _may_be_shell(pid):
            send_signal(-pid, number)
            self._asked_to_stop |= number == signal.SIGTERM
        else:
            send_signal(pid, number)

    def _stop(self, timeout: float) -> None:
        """Ask all processes to stop, and kill them after `timeout` seconds at the latest."""
        if self._kill_at == math.inf:
            if not self._asked_to_stop:  # many servers abandon their graceful shutdown at a second SIGTERM
                send_signal(-self._command.pid, signal.SIGTERM)
            for pid in _descendants_outside(self._command.pid):
                send_signal(pid, signal.SIGTERM)
            self._signal_all(signal.SIGCONT)  # a suspended process can't handle SIGTERM
        self._kill_at = min(self._kill_at, now() + timeout)

    def _resume(self) -> None:
        """Continue a command that the terminal has suspended, since it would otherwise hold the lock forever."""
        if self._suspended_by in (signal.SIGTTIN, signal.SIGTTOU) and foreground_group() == self._parent_group:
            give_terminal(self._command.pid)  # the command needs it, perhaps for a prompt
        elif self._suspended_by != signal.SIGTSTP:
            return
        self._suspended_by = None
        send_signal(-self._command.pid, signal.SIGCONT)

    def _signal_all(self, number: int) -> None:
        send_signal(-self._command.pid, number)
        for pid in _descendants_outside(self._command.pid):
            send_signal(pid, number)

    def _reap(self) -> bool:
        """Reap the processes that have exited. Return whether any are still running."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return not _LINUX and send_signal(-self._command.pid, 0)  # only Linux lets us adopt orphans
            if pid == 0:
                return True
            if pid == self._command.pid and os.WIFSTOPPED(status):
                self._suspended_by = os.WSTOPSIG(status)
            elif pid == self._command.pid:
                self._code = os.waitstatus_to_exitcode(status)
                self._exited_at = now()

    def _report(self, line: str) -> None:
        with suppress(OSError):
            self._control.sendall(f"{line}\n".encode())


def _prctl(option: int, value: int) -> None:
    if _LINUX:
        import ctypes  # noqa: PLC0415 - only the supervisor process needs it, and some builds of Python lack it

        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _may_be_shell(pid: int) -> bool:
    """Return whether a process is a shell at the moment, or True if the system has no /proc to tell."""
    try:
        # Unlike the link "exe", this file is still readable after the process has changed its user.
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return True
    program = Path(os.fsdecode(arguments[0]))  # for a script, this is its interpreter
    return program.name in _SHELLS


def _descendants_outside(group: int) -> list[int]:
    """Return the descendants of this process that are not in `group`. The list is empty except on Linux."""
    parents = {}
    groups = {}
    for process in Path("/proc").iterdir() if _LINUX else ():
        with suppress(OSError, ValueError):  # the process has just exited, or this entry is not a process
            pid = int(process.name)
            parents[pid], groups[pid] = map(int, (process / "stat").read_bytes().rpartition(b")")[2].split()[1:3])
    family = {os.getpid()}
    while children := {pid for pid, parent in parents.items() if parent in family} - family:
        family |= children
    return [pid for pid in family - {os.getpid()} if groups[pid] != group]


if __name__ == "__main__":
    _, descriptor, deadline, grace, shutdown_timeout, place, *command = sys.argv
    with socket.socket(fileno=int(descriptor)) as inherited:
        # A busy server's descriptors are too high for select(). The copy is low, and the command doesn't inherit it.
        control = inherited.dup()
    supervisor = Supervisor(control, float(deadline), float(grace), float(shutdown_timeout))
    supervisor.run(command, foreground=place == "foreground")
