"""The printed code of docs/operations/monitoring.md reports what has happened."""

import asyncio
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from aioelect import Term
from support.commands import PATIENCE, Shell
from support.guides import load_block, read_block
from support.metrics import value_of
from support.servers import Server
from support.wait import eventually

PAGE = "../operations/monitoring.md"

USE_THE_LOCK = """
import asyncio

async def main():
    async with lock:
        pass

asyncio.run(main())
"""


@pytest.mark.full
async def test_collector_adds_up_the_labelled_locks_of_all_workers(
    shell: Shell, server: Server, tmp_path: Path
) -> None:
    async def run(code: str) -> str:
        program = shell.python("-c", code, PROMETHEUS_MULTIPROC_DIR=str(tmp_path))
        assert await program.exited() == 0, program.out
        return program.out

    worker = read_block(PAGE, "by_prefix", {"redis://localhost": server.url}) + USE_THE_LOCK
    await run(worker)
    await run(worker)
    scrape = await run(read_block(PAGE, "MultiProcessCollector(") + "print(metrics().decode())")
    samples = [sample for family in text_string_to_metric_families(scrape) for sample in family.samples]
    assert value_of(samples, "aioelect_acquisitions_total", name="order", outcome="acquired") == 2


@pytest.mark.full
async def test_listener_reports_a_lost_lock(server: Server, capsys: pytest.CaptureFixture[str]) -> None:
    async def work(term: Term) -> None:
        server.call("DEL", "aioelect:{billing}")
        await asyncio.Event().wait()

    guide = load_block(PAGE, "report", {"Redis()": repr(server.url), '"billing"': '"billing", ttl=6'})
    async with guide.elector.running(work):
        output = await eventually(lambda: capsys.readouterr().out, PATIENCE)
    assert output.startswith("billing was lost:")
