"""`Child`, which connects the command of `aioelect run` to the terminal and to signals."""

import os
import signal
from collections.abc import Sequence

from aioelect import Term
from aioelect._cli.exits import Exit
from aioelect._cli.output import warn
from aioelect._process import supervisor
from aioelect._process.program import Program
from aioelect._term import lifecycle_of


class Child:
    """Controls the user's command and all the processes that it starts."""

    def __init__(self, command: Sequence[str], shutdown_timeout: float) -> None:
        self._command = command
        self._shutdown_timeout = shutdown_timeout
        self._program: Program | None = None
        self._interrupted = False

    @property
    def started(self) -> bool:
        """Whether `run()` has started the supervisor."""
        return self._program is not None

    async def run(self, term: Term) -> int:
        """Run the command, and return its exit code, or -N if it was terminated by signal N.

        If this call is cancelled, it still waits until all of the command's processes have exited.
        """
        self._program = Program(lifecycle_of(term), self._command)
        with self._program as program:
            program.start(
                self._shutdown_timeout,
                foreground=_is_interactive(),
                close_fds=False,  # the command inherits the file descriptors of our parent process
                process_group=0,
            )
            try:
                code = await term.to_thread(program.wait)
            except OSError as error:
                warn(f"{self._command[0]}: {error.strerror}")
                return Exit.NOT_EXECUTABLE
            finally:
                had_terminal = _take_terminal(program.group)
        if had_terminal and code == -signal.SIGINT and not self._interrupted:
            # Only the command received the Ctrl-C. Pass it on to the script that started this process.
            os.killpg(0, signal.SIGINT)
        return code

    def send_signal(self, number: int) -> None:
        """Forward a signal to the command, which must have started. A second SIGINT kills the command."""
        assert self._program
        if number == signal.SIGINT and self._interrupted:
            self._program.kill()
        else:
            self._program.send_signal(number)
        self._interrupted |= number == signal.SIGINT


def _is_interactive() -> bool:
    """Return whether the command should run in the terminal's foreground.

    It shouldn't if input or output is redirected, because another program in the pipeline, such as a pager, may need
    the terminal.
    """
    return all(map(os.isatty, (0, 1, 2))) and supervisor.foreground_group() == os.getpgrp()


def _take_terminal(group: int | None) -> bool:
    if group and supervisor.foreground_group() == group:
        supervisor.give_terminal(os.getpgrp())
        return True
    return False
