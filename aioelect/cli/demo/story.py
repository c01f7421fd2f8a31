"""The steps of the demo. Each checks what it claims to show, by the order of events and never by their speed."""

import asyncio
import secrets
import signal
import sqlite3
import textwrap
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial

import click

from aioelect import FencedLock
from aioelect._util.passwords import masked
from aioelect.cli.address import open_store
from aioelect.cli.demo.processes import Processes, Report, StepFailed
from aioelect.testing._embedded import embedded_server
from aioelect.testing._workspace import Workspace, temporary_workspace

_PLAIN = "UPDATE stock SET qty = :qty"
_FENCED = "UPDATE stock SET qty = :qty, fence = :token WHERE fence <= :token"
_NEXT = """\
async with Elector(redis, "scheduler").running(work): ...
async with FencedLock(redis, "stock") as term: ...   # write with term.token"""


class TooBusy(StepFailed):
    """A process lost its lock before the demo did anything to it."""


@click.command()
@click.option("--store", "url", metavar="URL", help="Use this Redis instead of starting a server.")
def demo(url: str | None) -> None:
    """Watch an election, a deploy, a crash and a late write.

    It uses real processes and signals, and takes about 15 seconds. The exit code is 1 if a step fails.
    """
    with ExitStack() as stack:
        try:
            address = url or stack.enter_context(embedded_server())
        except OSError as error:
            raise click.ClickException(f"{error}\nTo use your own server, pass --store redis://localhost") from None
        asyncio.run(_try_lock(address))
        click.echo(f"Real processes and signals, on {'your' if url else 'a temporary'} server at {masked(address)}")
        _play(partial(_election, address), ttl=3.0)
        _heading(
            "4  A pause in the wrong place",
            "A holds a lock, and checks it. Then it freezes, as a VM can, just before it\n"
            f"writes qty = 120 to SQLite. Meanwhile B gets the lock and writes qty = 95.\n{_PLAIN}",
        )
        _play(partial(_late_write, address, _PLAIN), ttl=0.3)
        _heading("5  The same pause, with a fence", _FENCED)
        _play(partial(_late_write, address, _FENCED), ttl=0.3)
        _heading("In your own code", _NEXT)


async def _try_lock(url: str) -> None:
    """Report an unusable server before any process is started."""
    async with open_store(url) as store, FencedLock(store, _new_name(), ttl=30, wait=0):
        pass


def _play(scene: Callable[[Workspace, float], None], ttl: float) -> None:
    """Play a scene. Our ttls are far shorter than in production, so a busy machine may need longer ones."""
    while True:
        try:
            with temporary_workspace() as workspace:
                return scene(workspace, ttl)
        except TooBusy:
            if ttl > 5:
                raise
            ttl *= 3
            click.secho(f"   This machine is busy. Once more, with a ttl of {ttl:g} s.", dim=True)


def _election(url: str, workspace: Workspace, ttl: float) -> None:
    _heading("1  Three instances, one leader", f"Each runs: await Elector(redis, name, ttl={ttl:g}).run(work)")
    workers, name = Processes("worker", "ABC", workspace), _new_name()
    for who in "ABC":
        workers.send(who, url=url, name=name, ttl=ttl)
    for who in "ABC":
        workers.wait_for("campaigns", who)
    first = _next_leader(workers, since=0.0, resigned=set())
    _verdict("one of three leads, and only that one works", workers.who_reported("job 1") == {first.who})

    _heading("2  A rolling deploy", "On SIGTERM the leader finishes its job, and then releases the lock.")
    sent_at = workers.send_signal(first.who, signal.SIGTERM)
    stopped = workers.wait_for("stopped", first.who)
    second = _next_leader(workers, since=sent_at, resigned={first.who})
    claim = f"handover in {(second.at - sent_at) * 1000:.0f} ms, with no overlap and a higher token"
    _verdict(claim, stopped.at < second.at and first.token < second.token)

    _heading("3  A crash", "A killed leader can't release its lock, so the next waits until it expires.")
    sent_at = workers.send_signal(second.who, signal.SIGKILL)
    third = _next_leader(workers, since=sent_at, resigned={first.who})
    _verdict(f"takeover in {third.at - sent_at:.1f} s (ttl {ttl:g} s), with a higher token", second.token < third.token)


def _next_leader(workers: Processes, *, since: float, resigned: set[str]) -> Report:
    leader = workers.wait_for("elected", "ABC", since=since)
    workers.wait_for("job 3", "ABC", since=leader.at)
    if workers.who_reported("stopped") != resigned:
        raise TooBusy("the leader could not renew its lock")
    return leader


def _late_write(url: str, sql: str, workspace: Workspace, ttl: float) -> None:
    database = str(workspace.folder / "stock.db")
    with closing(sqlite3.connect(database)) as stock:
        stock.execute("CREATE TABLE stock AS SELECT 100 AS qty, 0 AS fence")
        _freeze_writer(Processes("pod", "AB", workspace), ttl, url=url, name=_new_name(), database=database, sql=sql)
        (qty,) = stock.execute("SELECT qty FROM stock").fetchone()
    if sql == _FENCED:
        _verdict(f"qty = {qty}: the database rejected the stale write", qty == 95)
    else:
        _verdict(f"qty = {qty}: the stale write stands. Neither renewal nor check() could help", qty == 120)


def _freeze_writer(pods: Processes, ttl: float, **settings: str) -> None:
    pods.send("A", qty=120, ttl=ttl, think=1.3 * ttl, **settings)  # longer than the ttl, so it has to renew
    try:
        pods.wait_for("checked", "A")
    except StepFailed as error:
        raise TooBusy(error.message) from None
    frozen_at = pods.send_signal("A", signal.SIGSTOP)
    pods.send("A")  # from here on, only the signal keeps A from writing
    pods.send("B", qty=95, ttl=15, think=0, **settings)
    pods.send("B")
    pods.wait_for("wrote", "B")
    time.sleep(max(0.0, frozen_at + 3 * ttl - time.monotonic()))
    pods.send_signal("A", signal.SIGCONT)
    pods.wait_for("wrote", "A")
    pods.wait_for("lost", "A")


def _new_name() -> str:
    return f"demo-{secrets.token_hex(4)}"


def _heading(title: str, explanation: str) -> None:
    click.secho(f"\n{title}", bold=True)
    click.secho(textwrap.indent(explanation, "   "), dim=True)


def _verdict(claim: str, shown: bool) -> None:
    if not shown:
        raise StepFailed(f"the demo failed to show this: {claim}")
    click.secho(f"=> {claim}", fg="green", bold=True)
