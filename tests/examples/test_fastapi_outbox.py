"""The outbox of the FastAPI example, with three instances on Redis and PostgreSQL, at the example's own settings."""

import asyncio
import itertools
import re
import signal
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from aioelect import Elector
from support.commands import EXAMPLES, PATIENCE, Command, Shell
from support.guides import read_block
from support.postgres import execute
from support.servers import Server, free_port
from support.wait import eventually

ORDERS = 5
TOTAL = 10**6

# If a file has the name of a signal, the leader gets that signal between sending a message and deleting it.
APP = """
import contextlib, os, signal
import fastapi_app
from fastapi_app import app, send

async def send_and_fail(message):
    await send(message)
    for name in "SIGKILL", "SIGSTOP":
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name)
            signal.raise_signal(signal.Signals[name])

fastapi_app.send = send_and_fail
"""


class Service:
    """The instances of the example, and a customer who keeps paying through all of them."""

    def __init__(self, shell: Shell, server: Server, postgres: str) -> None:
        self.instances: dict[int, Command] = {}  # by port, including those that have ended
        self.confirmed: set[str] = set()  # the message for each payment that was answered with 200
        self.env = {"REDIS_URL": server.url, "DATABASE_URL": postgres.replace("://", "+asyncpg://")}
        self._shell = shell
        self._elector = Elector(server.url, "outbox")

    async def start_instance(self) -> None:
        port = free_port()
        command = sys.executable, "-m", "uvicorn", "app:app", f"--port={port}", "--timeout-graceful-shutdown=5"
        instance = self._shell.start(*command, PYTHONPATH=str(EXAMPLES), **self.env)
        await instance.says("Uvicorn running")
        self.instances[port] = instance

    async def keep_paying(self) -> None:
        async with httpx.AsyncClient(timeout=2, trust_env=False) as client:
            for order in itertools.cycle(range(1, ORDERS + 1)):
                for port in list(self.instances):
                    with suppress(httpx.HTTPError):
                        response = await client.post(f"http://127.0.0.1:{port}/orders/{order}/pay?amount=1")
                        self.confirmed.add(f"order {order} has {response.raise_for_status().json()['due']} left to pay")
                    await asyncio.sleep(0.02)

    async def leader(self) -> Command:
        """Wait until the leader has sent another message, and return it."""

        async def has_sent() -> Command | None:
            found = await self._elector.leader()
            identity = (found and found.identity) or ""
            for instance, count in before.items():
                if identity.endswith(f":{instance.process.pid}") and len(sent_by(instance)) > count:
                    return instance
            return None

        before = {instance: len(sent_by(instance)) for instance in self.instances.values()}
        return await eventually(has_sent, PATIENCE)


def sent_by(instance: Command) -> list[tuple[str, str]]:
    return re.findall(r"sent message (\d+): (.*)\n", instance.out)


@pytest.mark.full
@pytest.mark.timeout(400)
async def test_every_payment_is_reported_through_a_deploy_a_crash_a_freeze_and_a_restart_of_redis(
    shell: Shell, own_server: Server, postgres: str, tmp_path: Path
) -> None:
    async def fail_after_sending(number: signal.Signals) -> Command:
        leader = await service.leader()
        (tmp_path / number.name).touch()
        await eventually(lambda: not (tmp_path / number.name).exists(), PATIENCE)
        assert await service.leader() is not leader
        return leader

    (tmp_path / "app.py").write_text(APP)
    service = Service(shell, own_server, postgres)
    assert await shell.example("fastapi_app.py", **service.env).exited() == 0
    execute(postgres, f"INSERT INTO orders SELECT generate_series(1, {ORDERS}), {TOTAL}")
    await asyncio.gather(*(service.start_instance() for _ in range(3)))

    async with asyncio.TaskGroup() as tasks:
        paying = tasks.create_task(service.keep_paying())
        for old in list(service.instances.values()):
            await service.leader()
            await service.start_instance()
            old.process.terminate()
            await old.exited()

        killed = await fail_after_sending(signal.SIGKILL)
        assert killed.process.poll() == -signal.SIGKILL
        await service.start_instance()

        frozen = await fail_after_sending(signal.SIGSTOP)
        frozen.process.send_signal(signal.SIGCONT)
        await frozen.says("'outbox' is lost")

        leader = await service.leader()
        ended = leader.out.count("TermEnded")
        await own_server.arestart(keep_data=False)
        await eventually(lambda: leader.out.count("TermEnded") > ended, PATIENCE)
        await service.leader()
        paying.cancel()

    def is_settled() -> bool:
        """A payment that the customer has given up on may still be committed, so compare until the data agrees."""
        dues = execute(postgres, "SELECT id, due FROM orders")
        paid = [f"order {order} has {left} left to pay" for order, due in dues for left in range(due, TOTAL)]
        return not execute(postgres, "SELECT * FROM outbox") and sorted(paid) == sorted(text for _, text in sent())

    def sent() -> Counter[tuple[str, str]]:
        return Counter(message for instance in service.instances.values() for message in sent_by(instance))

    await eventually(is_settled, PATIENCE)
    assert service.confirmed <= {text for _, text in sent()}
    assert sent()[sent_by(killed)[-1]] == 2
    assert 2 <= sent().total() - len(sent()) <= 3  # the restart of Redis may interrupt a transaction too


def test_guide_prints_the_work_of_the_example() -> None:
    _, start, rest = read_block("fencing.md", "def send_outbox(").partition("async def")
    assert start + rest in (EXAMPLES / "fastapi_app.py").read_text()
