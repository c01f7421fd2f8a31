"""The scenarios that have shaped `AioelectFlapping` and `AioelectWorkFailing`.

Each runs several instances in virtual time, and replays their metrics through the rules.
"""

import asyncio
import itertools
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, Self

import pytest
from prometheus_client import generate_latest

from aioelect import Elector, Partition, Partitions
from aioelect.metrics import Metrics
from aioelect.testing import Faults, MemoryStore, VirtualLoop, virtual_time
from support.metrics import Registry
from support.prometheus import SCRAPE_INTERVAL, check_alerts
from support.virtual import forever

pytestmark = pytest.mark.full

Work = Callable[[Any], Awaitable[None]]

MINUTE = 60
HOUR = 60 * MINUTE
ELECTION = '{name="billing"}'


def alerts(pattern: str, *, kind: str = ".*", state: str = "firing") -> str:
    """Return a query for the elections and partitions for which a matching alert has ever been in this state."""
    series = f'ALERTS{{alertname=~"Aioelect{pattern}", kind=~"{kind}", alertstate="{state}"}}'
    return f"group by (name, partition) (last_over_time({series}[2h]))"


def partition(number: int) -> str:
    return f'{{name="orders", partition="{number}"}}'


class Fleet:
    """Instances that share an election and a group of partitions, and are scraped while the block runs."""

    def __init__(self, *, partitions: int, ttl: float = 15) -> None:
        self.registries: dict[str, Registry] = {}
        self.scrapes: list[dict[str, str]] = []
        self._partitions = partitions
        self._ttl = ttl
        self._store = MemoryStore()
        self._networks: dict[str, Faults] = {}
        self._services: dict[str, AsyncExitStack] = {}

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.wall_began = 0
        self._scraper = asyncio.create_task(self._scrape(loop))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._scraper.cancel()
        await asyncio.gather(*map(self.stop, self._services))

    async def start(self, instance: str, *, lead: Work = forever, consume: Work = forever) -> None:
        network = self._networks[instance] = Faults(self._store)
        service = self._services[instance] = AsyncExitStack()
        self.registries[instance] = Registry()
        options: dict[str, Any] = {"ttl": self._ttl, "listeners": [Metrics(self.registries[instance])]}
        elector = Elector(network, "billing", shutdown_timeout=0, **options)
        await service.enter_async_context(elector.running(lead))
        # With this timeout, a new instance can be scraped while it waits for its partitions to be handed over.
        group = Partitions(network, "orders", count=self._partitions, shutdown_timeout=10, **options)
        await service.enter_async_context(group.running(consume))

    async def stop(self, instance: str) -> None:
        self.registries.pop(instance, None)
        await self._services[instance].aclose()

    def kill(self, instance: str) -> None:
        """Cut an instance off from Prometheus and the store, so that its locks are left to expire."""
        del self.registries[instance]
        self._networks[instance].partition()

    def consumer_failures(self) -> float:
        return sum(each.get("aioelect_work_failures_total", name="orders") for each in self.registries.values())

    def check(self, expected: dict[str, list[str]]) -> None:
        """Check the two alerts, after a calm period that is long enough for a pending alert to fire."""
        # Leaving out the other metrics makes the replay of many partitions much faster.
        needed = re.compile(r"^aioelect_(?:acquisitions_total|leads_since|work_failures_total).*\n", re.MULTILINE)
        scrapes = [{name: "".join(needed.findall(text)) for name, text in each.items()} for each in self.scrapes]
        calm = scrapes[-1:] * (16 * MINUTE // SCRAPE_INTERVAL)
        check_alerts(scrapes + calm, expected)

    async def _scrape(self, loop: VirtualLoop) -> None:
        while True:
            texts = {instance: generate_latest(registry).decode() for instance, registry in self.registries.items()}
            self.scrapes.append(texts)
            await asyncio.sleep(len(self.scrapes) * SCRAPE_INTERVAL - loop.wall())


async def rolling_deploy(fleet: Fleet, *, instances: int, keep_names: bool, consume: Work = forever) -> None:
    """Replace one instance after each scrape, oldest first, so that each of them is elected in turn."""
    for number in range(instances):
        await fleet.start(f"old-{number}", consume=consume)
        await asyncio.sleep(0.1)
    await asyncio.sleep(SCRAPE_INTERVAL)
    for number in range(instances):
        step = asyncio.create_task(asyncio.sleep(SCRAPE_INTERVAL))
        assert fleet.registries[f"old-{number}"].get("leader_election_is_leader") == 1
        await fleet.stop(f"old-{number}")
        await fleet.start(f"old-{number}" if keep_names else f"new-{number}", consume=consume)
        await step


async def crash_loop(fleet: Fleet, *, work: str, instances: int, lifetimes: Sequence[float]) -> int:
    """Let the work kill its instance for 30 minutes, and give each replacement a new name. Count the crashes."""
    working: asyncio.Queue[str] = asyncio.Queue()
    names = (f"pod-{number}" for number in itertools.count())

    async def start() -> None:
        instance = next(names)

        async def report(_: object) -> None:
            working.put_nowait(instance)
            await forever()

        await fleet.start(instance, **{work: report})

    for _ in range(instances):
        await start()
    crashes = 0
    async with asyncio.TaskGroup() as cleanups:
        while len(fleet.scrapes) * SCRAPE_INTERVAL <= 30 * MINUTE:
            instance = await working.get()
            await asyncio.sleep(lifetimes[crashes % len(lifetimes)])
            fleet.kill(instance)
            cleanups.create_task(fleet.stop(instance))
            crashes += 1
            await start()
    return crashes


async def raise_hourly(part: Partition) -> None:
    """Raise once an hour, at a different time for each of 128 partitions."""
    due = part.number * HOUR / 128
    await asyncio.sleep(1)
    await asyncio.sleep((due - asyncio.get_running_loop().time()) % HOUR)
    raise ConnectionResetError


@pytest.mark.timeout(1800)  # it only computes, and shares its core with other tests
@virtual_time
async def test_rolling_deploy_with_256_partitions_fires_no_alert() -> None:
    async with Fleet(partitions=256) as fleet:
        await rolling_deploy(fleet, instances=16, keep_names=False)
    last_scrape = "".join(fleet.scrapes[-1].values())
    campaigns = re.findall(r'^aioelect_campaigns{.*partition="(\d+)', last_scrape, re.MULTILINE)
    assert max(Counter(campaigns).values()) > 11  # a partition has passed through most of the new instances
    check_alerts(fleet.scrapes, {alerts(".*"): []})
    fleet.check({alerts("Flapping"): []})


@pytest.mark.parametrize("keep_names", [False, True])
@virtual_time
async def test_rolling_deploy_that_elects_each_instance_is_not_flapping(keep_names: bool) -> None:
    async with Fleet(partitions=1) as fleet:
        await rolling_deploy(fleet, instances=16, keep_names=keep_names)
    was_pending = alerts("Flapping", kind="election", state="pending")
    fleet.check({was_pending: [ELECTION], alerts("Flapping"): []})


@pytest.mark.parametrize("instances", [1, 3])  # a lone instance is elected before it is first scraped
@virtual_time
async def test_leader_whose_work_keeps_ending_its_process_is_flapping(instances: int) -> None:
    async with Fleet(partitions=1) as fleet:
        crashes = await crash_loop(fleet, work="lead", instances=instances, lifetimes=[14, 19])
    assert crashes == pytest.approx(65, abs=3)
    check_alerts(fleet.scrapes, {alerts("Flapping", kind="election"): [ELECTION]})


@virtual_time
async def test_consumer_that_keeps_ending_its_process_is_flapping() -> None:
    async with Fleet(partitions=1, ttl=6) as fleet:
        crashes = await crash_loop(fleet, work="consume", instances=3, lifetimes=[23])
    assert crashes == pytest.approx(65, abs=3)
    check_alerts(fleet.scrapes, {alerts("Flapping", kind="partition"): [partition(0)]})


@virtual_time
async def test_leaders_that_crash_before_they_are_scraped_are_reported_as_no_leader() -> None:
    async with Fleet(partitions=1) as fleet:
        crashes = await crash_loop(fleet, work="lead", instances=3, lifetimes=[1])
    assert crashes > 100
    check_alerts(fleet.scrapes, {alerts("Nobody.*", kind="election"): [ELECTION]})


@virtual_time
async def test_crash_every_two_minutes_is_too_rare_to_be_flapping() -> None:
    async with Fleet(partitions=1) as fleet:
        crashes = await crash_loop(fleet, work="lead", instances=3, lifetimes=[107])
    assert crashes == pytest.approx(15, abs=2)
    fleet.check({alerts("Flapping"): []})


@virtual_time
async def test_128_partitions_that_each_raise_once_an_hour_fire_no_alert() -> None:
    async with Fleet(partitions=128, ttl=120) as fleet:
        await fleet.start("a", consume=raise_hourly)
        await fleet.start("b", consume=raise_hourly)
        await asyncio.sleep(HOUR)
        assert fleet.consumer_failures() > 120
    fleet.check({alerts("(WorkFailing|Flapping)"): []})


@pytest.mark.parametrize("keep_names", [False, True])
@virtual_time
async def test_rolling_deploy_does_not_turn_rare_exceptions_into_failing_work(keep_names: bool) -> None:
    async with Fleet(partitions=128) as fleet:
        await rolling_deploy(fleet, instances=16, keep_names=keep_names, consume=raise_hourly)
    has_failures = "sum(max_over_time(aioelect_work_failures_total[2h])) > bool 8"
    fleet.check({has_failures: ["{}"], alerts("WorkFailing"): []})


@virtual_time
async def test_failed_scrape_does_not_turn_rare_exceptions_into_failing_work() -> None:
    async def consume(part: Partition) -> None:
        await asyncio.sleep(MINUTE + 10 * part.number)
        if part.number in yet_to_fail:
            yet_to_fail.remove(part.number)
            raise ConnectionResetError
        await forever()

    yet_to_fail = set(range(24))
    async with Fleet(partitions=32) as fleet:
        await fleet.start("a", consume=consume)
        await fleet.start("b", consume=consume)
        await asyncio.sleep(9 * MINUTE)
        assert fleet.consumer_failures() == 24  # fewer than the group's partitions, but more than one instance's
    del fleet.scrapes[-4]["a"]
    del fleet.scrapes[-2]["b"]
    fleet.check({alerts("WorkFailing"): []})


@pytest.mark.parametrize("fails_after", [0, 30])
@pytest.mark.parametrize("instances", [1, 3])
@virtual_time
async def test_only_the_partition_that_keeps_failing_is_named(instances: int, fails_after: float) -> None:
    async def consume(part: Partition) -> None:
        if part.number == 7:
            await asyncio.sleep(fails_after)
            raise TimeoutError
        await raise_hourly(part)

    async with Fleet(partitions=8) as fleet:
        for number in range(instances):
            await fleet.start(f"pod-{number}", consume=consume)
        await asyncio.sleep(12 * MINUTE)
    fleet.check({alerts("WorkFailing"): [partition(7)]})


@virtual_time
async def test_consumer_that_keeps_returning_is_flapping_but_not_failing() -> None:
    async with Fleet(partitions=1) as fleet:
        await fleet.start("a", consume=lambda _: asyncio.sleep(20))
        await asyncio.sleep(25 * MINUTE)
    fleet.check({alerts("Flapping"): [partition(0)], alerts("WorkFailing"): []})


@virtual_time
async def test_group_whose_consumers_all_fail_slowly_is_failing() -> None:
    async def consume(part: Partition) -> None:
        await asyncio.sleep(160 + 5 * part.number)
        raise TimeoutError

    async with Fleet(partitions=16, ttl=60) as fleet:
        await fleet.start("a", consume=consume)
        await fleet.start("b", consume=consume)
        await asyncio.sleep(20 * MINUTE)
    fleet.check({alerts("WorkFailing"): ['{name="orders"}']})
