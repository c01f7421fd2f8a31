"""The options of `aioelect run`, its lock and its signals."""

import asyncio
import logging
import os
import shutil
import signal
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from aioelect import FencedLock, LeaseLost, NotAcquired, Semaphore, StoreError
from aioelect.cli.exits import Exit
from aioelect.cli.options import duration, with_store
from aioelect.cli.output import warn
from aioelect.cli.run.child import Child
from aioelect.cli.run.supervisor import forwarded_signals
from aioelect.stores import Store


@click.command(context_settings={"allow_interspersed_args": False})  # the command's options are not ours
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@click.option("--ttl", type=duration, default="15s", help="How long the lock outlives a crash.")
@click.option("--wait", type=duration, help="How long to try; 0 tries once.  [default: as long as it takes]")
@click.option("--min-hold", type=duration, default="0", help="Keep the lock for at least this long.")
@click.option("--permits", type=int, help="Use a semaphore, so that this many may run at a time.")
@click.option("--identity", help="What others see as the holder.  [default: host name and process id]")
@click.option(
    "--conflict-exit-code",
    type=click.IntRange(0, 255),
    default=Exit.NOT_ACQUIRED.value,
    help="The exit code if others had the lock for the whole wait.",
)
@click.option("-v", "--verbose", is_flag=True, help="Log what happens on stderr.")
@partial(with_store, create=True)
async def run(
    store: Store,
    name: str,
    command: Sequence[str],
    ttl: float,
    wait: float | None,
    min_hold: float,
    permits: int | None,
    identity: str | None,
    conflict_exit_code: int,
    verbose: bool,
) -> int:
    """Run a command under the lock NAME.

    The command gets your terminal and your signals, and the fencing token in AIOELECT_TOKEN. Its exit code is passed
    on. What it leaves running is stopped before the lock is released.

    If the lock is lost, or was not renewed for 0.8 ttl, the command gets SIGTERM, and SIGKILL 0.1 ttl later. The exit
    code is then 76.
    """
    dashes, *command = command
    if dashes != "--" or not command:
        raise click.UsageError("Write it in this order: aioelect run [OPTIONS] NAME -- COMMAND...")
    if shutil.which(command[0]) is None:
        return _cannot_run(command[0])
    if verbose:
        logging.getLogger("aioelect").setLevel(logging.DEBUG)

    child = Child(command, ttl)
    make_lock = FencedLock if permits is None else partial(Semaphore, permits=permits)
    lock = make_lock(store, name, ttl=ttl, wait=wait, min_hold=min_hold, identity=identity, listeners=[child.on_event])

    async def run_locked() -> int:
        if wait != 0 and permits is None:
            await _announce_wait(store, name)
        try:
            async with lock as term:
                return await child.run(term)
        except NotAcquired as error:
            if conflict_exit_code:  # otherwise it is expected, and cron would mail the message
                warn(f"{name!r} is held by {error.holder or 'somebody else'}: try again later, or pass a longer --wait")
            return conflict_exit_code
        except LeaseLost:
            pass  # the log has said why
        return Exit.LOST

    return await _handle_signals(asyncio.create_task(run_locked()), child)


def _cannot_run(program: str) -> Exit:
    if os.sep in program and Path(program).exists():
        warn(f"{program}: not executable")
        return Exit.NOT_EXECUTABLE
    warn(f"{program}: command not found")
    return Exit.NOT_FOUND


async def _announce_wait(store: Store, name: str) -> None:
    with suppress(StoreError):  # acquiring will report it
        if holder := await store.holder(name, timeout=2):
            warn(f"waiting for {name!r}, which is held by {holder.identity or 'somebody else'}")


async def _handle_signals(task: asyncio.Task[int], child: Child) -> int:
    """Await the task. Signals end its wait for the lock, or go to the command once that has started."""
    received = 0

    def on_signal(number: int) -> None:
        nonlocal received
        if child.started:
            child.send_signal(number)
        elif number not in (signal.SIGUSR1, signal.SIGUSR2):
            received = number
            task.cancel()

    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGCONT, child.resume)
    for number in forwarded_signals():
        loop.add_signal_handler(number, on_signal, number)
    await asyncio.wait({task})
    return -received if task.cancelled() else task.result()
