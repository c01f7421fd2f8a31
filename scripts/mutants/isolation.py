"""Runs a command in a PID namespace of its own, so that a mutant can't signal any process outside its run."""

# ruff: noqa: S603 - the commands are our own

import os
import signal
import subprocess
import tempfile
from collections.abc import Sequence

OPT_OUT = "--in-disposable-container"

_IN_NAMESPACE = (
    *("setpriv", "--pdeathsig=KILL"),  # the run ends with this process
    *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc"),
    "--ipc",  # a PostgreSQL that is killed would leave its System V memory behind
    *(() if os.geteuid() == 0 else ("--map-current-user",)),
    # The first process must reap the orphans, which a shell does. Without `exit`, it might replace itself.
    *("sh", "-c", '"$@"; exit', "sh"),
)


def namespace_problem() -> str | None:
    """Return why this system can't create the namespace, or None if it can."""
    try:
        probe = subprocess.run([*_IN_NAMESPACE, "true"], capture_output=True, text=True, check=False)
    except OSError as error:
        return str(error)
    return probe.stderr.strip() if probe.returncode else None


def run_isolated(command: Sequence[str]) -> int:
    """Return the command's exit status. Ctrl-C kills all its processes, and removes their temporary files."""
    if (problem := namespace_problem()) is not None:
        raise SystemExit(
            f"Can't create a PID namespace: {problem}\n"
            "Without one, a mutant could kill any of your processes. Use a Linux that allows namespaces, or, if you "
            f"are already in a disposable container or virtual machine, pass ARGS={OPT_OUT}."
        )
    for number in signal.SIGHUP, signal.SIGTERM:
        if signal.getsignal(number) is signal.SIG_DFL:  # under nohup, the run continues
            signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            return subprocess.call(
                [*_IN_NAMESPACE, *command],
                stdin=subprocess.DEVNULL,
                env=os.environ | {"TMPDIR": folder},
                start_new_session=True,  # a signal to a process group also reaches its members outside the namespace
            )
        except KeyboardInterrupt:
            return 128 + signal.SIGINT
