"""The alerts and the dashboard in deploy/."""

import json
import re

import pytest
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard

from support.processes import Child
from support.prometheus import ROOT, RULES, Prometheus, promtool
from support.wait import eventually_sync

DASHBOARD = json.loads((ROOT / "deploy" / "grafana" / "aioelect.json").read_text())

SERVICE = """
import asyncio
from prometheus_client import start_http_server
from aioelect import Elector, FencedLock, Scheduler
from aioelect.testing import Faults, MemoryStore

store = Faults(MemoryStore())
scheduler = Scheduler(store, "shop")
scheduler.job(0.5, name="good")(lambda: None)
scheduler.job(0.5, name="paused")(lambda: None)
scheduler.job(0.5, name="bad")(lambda: 1 / 0)
scheduler.job(0.5, name="stuck")(asyncio.Event().wait)

async def main():
    async with scheduler.running(), Elector(store, "leader", ttl=600) as elector, FencedLock(store, "ledger"):
        await scheduler.pause("paused")
        await store.lose(term := await elector.wait_elected())
        await term.release()
        await elector.wait_elected()
        emit(event="up", port=start_http_server(0, "127.0.0.1")[0].server_port)
        await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.full
def test_the_alert_rules_pass_their_promtool_tests() -> None:
    promtool("test", "rules", "aioelect.rules.test.yml", cwd=RULES.parent)


def test_each_alert_has_a_runbook() -> None:
    rules = RULES.read_text()
    runbooks = re.findall(r"runbook: (.+)#(.+)", rules)
    assert len(runbooks) == rules.count("- alert:")
    for page, anchor in runbooks:
        assert f"### {anchor.replace('-', ' ').capitalize()}\n" in (ROOT / page).read_text()


def test_grafanas_sdk_reads_the_dashboard() -> None:
    register_default_plugins()
    assert len(Dashboard.from_json(DASHBOARD).panels or ()) == len(DASHBOARD["panels"])


@pytest.mark.full
def test_a_real_service_fires_alerts_and_fills_every_panel() -> None:
    queries = [
        re.sub(r"\$__\w+", "1m", target["expr"]).replace("$name", ".*")
        for panel in DASHBOARD["panels"]
        for target in panel.get("targets", ())
    ]
    expected = {"AioelectJobFailed", "AioelectLockTaken", "AioelectReleaseAlreadyLost"}
    with (
        Child(SERVICE) as service,
        Prometheus([service.expect_sync(40, event="up")["port"]], RULES.read_text()) as real,
    ):
        eventually_sync(lambda: real.firing() == expected, 60)
        eventually_sync(lambda: all(map(real.query, queries)), 60)
