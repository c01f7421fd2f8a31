"""Real processes under random faults. Their history must show one holder at a time, and increasing tokens.

Each permit of a semaphore counts as a lock, and the readers that share a token count as one holder.
"""

import asyncio
import itertools
import json
import random
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AsyncExitStack
from typing import Any

import pytest

from guarantees.clients import TESTS
from guarantees.deployments import Deployment, Network, deploy
from support.etcd import Etcd
from support.processes import Child
from support.servers import Server
from support.soak import SECONDS, SEED
from support.wait import eventually

TTL = 2
PARTITIONS = 12
PERMITS = 2
PROCESSES = 3
TIMEOUT = 60

WORKER = f"""
import asyncio, random, signal, time, uuid
from contextlib import suppress
sys.path.append({TESTS!r})
from redis.asyncio import Redis
from redis.exceptions import RedisError
from aioelect import LeaseLost, Partitions, ReadWriteLock, Semaphore, StaleToken, redispy
from aioelect.fencing import RedisGuard
from guarantees.clients import HOST, Address, make_lock, make_store

address, form = Address(*json.loads(sys.argv[1])), sys.argv[2]
patient = dict(socket_timeout=None, socket_connect_timeout=None)
store = make_store(address)
redis = Redis(host=HOST, port=address.via[0], **patient) if form == "redispy" else None
guard, freeze = RedisGuard(Redis.from_url(sys.argv[3], **patient)), asyncio.Event()

async def write(term):
    try:
        await guard.run(term.token, "return redis.call('RPUSH', KEYS[1], ARGV[1])", [term.resource], [term.token])
    except StaleToken:
        emit(event="rejected", name=term.resource, token=term.token)

async def work(term, steps, reads=False):
    key = uuid.uuid4().hex
    for _ in range(steps):
        at = time.monotonic()
        term.check()  # proves that the term was also valid at the time `at`
        emit(event="works", name=term.resource, term=key, token=term.token, at=at, reads=reads, permit=term.permit)
        if freeze.is_set():
            freeze.clear()
            emit(event="freezes", name=term.resource, token=term.token)
            os.kill(os.getpid(), signal.SIGSTOP)
        await asyncio.shield(write(term))
        await asyncio.sleep(0.03)

async def work_as_redis_py():
    lock, key, deadline = redis.lock("stock", timeout={TTL}), uuid.uuid4().hex, time.monotonic() + 0.9 * {TTL}
    with suppress(RedisError):
        if await lock.acquire(blocking_timeout=0.5):
            for _ in range(5):
                if (at := time.monotonic()) < deadline:
                    emit(event="works", name="stock", term=key, token=None, at=at)
                await asyncio.sleep(0.03)
            await lock.release()

async def hold_once():
    steps = random.choice([1, 2, 3, 30])  # 30 steps take long enough to need a renewal
    mixed_ttl = random.choice([{TTL} / 2, {TTL}])
    if form == "lock":
        async with make_lock(address, store, "stock", ttl={TTL}) as term:
            await work(term, steps)
    elif form == "permits":
        async with Semaphore(store, "api", permits={PERMITS}, ttl=mixed_ttl) as term:
            await work(term, steps)
    elif form == "readers":
        catalog, reads = ReadWriteLock(store, "catalog", ttl=mixed_ttl), random.random() < 0.8
        async with catalog.read() if reads else catalog.write() as term:
            await work(term, steps, reads)
    else:
        await work_as_redis_py()
        async with redis.lock("stock", timeout={TTL}, lock_class=redispy.Lock) as lock:
            await work(lock.term, steps)
        await asyncio.sleep(random.random())  # redis-py's class rarely wins against a waiter that is notified

async def contend():
    while True:
        with suppress(LeaseLost):
            await hold_once()

async def main():
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGUSR1, freeze.set)
    loop.add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    if form == "partitions":
        partitions = Partitions(store, "orders", count={PARTITIONS}, ttl={TTL}, shutdown_timeout=0)
        await partitions.run(lambda partition: work(partition.term, 10**9))
    async with asyncio.TaskGroup() as group:
        for _ in range(2 if form in ("permits", "readers") else 1):
            group.create_task(contend())

with suppress(asyncio.CancelledError):
    asyncio.run(main())
"""

Step = Mapping[str, Any]


def check_history(steps: Iterable[Step]) -> None:
    by_name = defaultdict(list)
    for step in sorted(steps, key=lambda step: step["at"]):
        assert step.get("permit", 0) < PERMITS, f"{step['name']} exceeds the limit"
        holder = "readers" if step.get("reads") else step["term"]
        by_name[step["name"]].append((holder, step["token"]))
    for name, history in by_name.items():
        terms = [term for term, _ in itertools.groupby(history)]
        assert len(terms) == len(set(terms)), f"two holders of {name} overlapped"
        tokens = [token for _, token in terms if token]
        assert tokens == sorted(set(tokens)), f"the tokens of {name} don't increase"


def parse_history(text: str) -> Iterator[Step]:
    """Each word is a step, and consists of a term, its token and optionally its permit. R and S are readers."""
    for at, word in enumerate(text.split()):
        term, token, permit = word[0], int(word[1]), int(word[3:] or 0)
        yield {"name": f"x#{permit}", "at": at, "term": term, "token": token, "reads": term in "RS", "permit": permit}


@pytest.mark.parametrize(
    ("history", "message"),
    [
        ("a1 b2 a1", "overlapped"),
        ("a2 b1", "increase"),
        ("a1 b1", "increase"),
        ("R1 a2 R1", "overlapped"),
        ("a1 R2 a1", "overlapped"),
        ("R1 S2 R1", "overlapped"),
        ("a1 R1", "increase"),
        ("R1 a1", "increase"),
        ("a1#1 b2#0 c3#1 a1#1", "overlapped"),
        ("a1#0 b2#1 c3#2", "limit"),
    ],
)
def test_history_check_detects_a_violation(history: str, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        check_history(parse_history(history))


@pytest.mark.parametrize("history", ["a1 R2 S2 R2 b3", "a1#0 b2#1 a1#0"])
def test_history_check_lets_readers_and_different_permits_overlap(history: str) -> None:
    check_history(parse_history(history))


class Soak:
    def __init__(self, deployment: Deployment, form: str, sink: Server, stack: AsyncExitStack) -> None:
        self.deployment, self.form, self.sink, self.stack = deployment, form, sink, stack
        self.random = random.Random(SEED)
        self.running: dict[int, tuple[Child, Network]] = {}
        self.children: list[Child] = []

    def start(self, network: Network) -> None:
        args = json.dumps(self.deployment.address(network)), self.form, self.sink.url
        child = self.stack.enter_context(Child(WORKER, args))
        self.children.append(child)
        self.running[child.pid] = child, network

    def steps(self, since: float = 0) -> list[Step]:
        lines = ((child, line) for child in self.children for line in child.lines if line.at > since)
        return [{**line.fields, "pid": child.pid} for child, line in lines if line.fields.get("at", 0) > since]

    async def recovered(self) -> int:
        """Wait until each process has held the lock, or has its share of partitions. Return the last holder's pid."""
        since = time.monotonic()

        def last_worker() -> int | None:
            for child, _ in self.running.values():
                assert child.returncode is None, child.stderr
            steps = sorted(self.steps(since), key=lambda step: step["at"])
            shares = Counter({step["name"]: step["pid"] for step in steps}.values())
            if self.form == "partitions" and shares != dict.fromkeys(self.running, PARTITIONS // PROCESSES):
                return None
            return steps[-1]["pid"] if {step["pid"] for step in steps} == set(self.running) else None

        return await eventually(last_worker, TIMEOUT)

    def has_shared(self) -> bool:
        """Return whether the history shows what its check is about: all permits in use, or readers and a writer."""
        steps = self.steps()
        if self.form == "permits":
            return len({step["permit"] for step in steps}) == PERMITS
        readers = {(step["token"], step["pid"]) for step in steps if step["reads"]}
        tokens = {token for token, _ in readers}
        return len(readers) > len(tokens) and not all(step["reads"] for step in steps)

    async def disturb(self, fault: str) -> None:
        child, network = self.running[await self.recovered()]
        seconds = self.random.uniform(0.5, 1.5) * TTL
        match fault:
            case "kill" | "stop":
                child.signal(signal.SIGKILL if fault == "kill" else signal.SIGTERM)
                assert await child.exited(TIMEOUT) in (0, -signal.SIGKILL), child.stderr
                del self.running[child.pid]
                self.start(network)
            case "pause":
                child.pause()
                await asyncio.sleep(seconds)
                child.resume()
            case "cut":
                network.cut()
                await asyncio.sleep(seconds)
                for proxy in network.proxies:
                    proxy.heal(deliver=self.random.random() < 0.7)
            case "late write":
                await self.write_late(child)
            case "servers":
                await self.fail_servers()

    async def write_late(self, child: Child) -> None:
        after = len(child.lines)
        child.signal(signal.SIGUSR1)
        frozen = await child.expect(TIMEOUT, after, event="freezes")
        await eventually(lambda: int(self.sink.call("LINDEX", frozen["name"], -1) or 0) > frozen["token"], TIMEOUT)
        child.resume()
        await child.expect(TIMEOUT, after, event="rejected", name=frozen["name"], token=frozen["token"])

    async def fail_servers(self) -> None:
        """Cause the most severe server failure that the store is guaranteed to tolerate."""
        group, masters = self.deployment.group, self.deployment.masters
        if isinstance(group, Etcd):
            leader = group.leader
            leader.kill()
            await self.recovered()
            leader.start()
        elif len(masters) == 5:
            hung, *killed = self.random.sample(masters, 3)
            for server in killed:
                server.kill()
            await self.recovered()
            hung.pause()
            await asyncio.sleep(1.5 * TTL)
            assert not self.steps(time.monotonic() - 0.5 * TTL), "a process is working without a majority"
            for server in killed:
                await server.arestart(keep_data=False)
            hung.resume()
            await self.recovered()
            self.deployment.delete_all()
        else:
            self.deployment.restart(keep_data=True)


@pytest.mark.soak
@pytest.mark.timeout(SECONDS + 400)
@pytest.mark.parametrize(
    ("kind", "form"),
    [
        *((kind, "lock") for kind in ("redis", "quorum-5", "postgres", "etcd")),
        *(("redis", form) for form in ("redispy", "partitions")),
        *itertools.product(("redis", "postgres", "sqlite"), ("readers", "permits")),
    ],
)
async def test_holders_never_overlap_under_random_faults(kind: str, form: str, own_server: Server) -> None:
    async with AsyncExitStack() as stack:
        deployment = stack.enter_context(deploy(kind))
        deployment.longest_ttl = TTL
        soak = Soak(deployment, form, own_server, stack)
        for _ in range(PROCESSES):
            soak.start(await stack.enter_async_context(deployment.network()))
        faults = ["kill", "stop", "pause"]
        # SQLite has no network and no server. A late write could hang, because a frozen commit blocks all locks.
        if kind != "sqlite":
            faults += ["cut", "late write", "servers"]
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            for fault in soak.random.sample(faults, len(faults)):
                await soak.disturb(fault)
        await soak.recovered()
        if form in ("readers", "permits"):
            await eventually(soak.has_shared, TIMEOUT)

    steps = soak.steps()
    check_history(steps)
    for name in {step["name"] for step in steps}:
        written = list(map(int, own_server.call("LRANGE", name, 0, -1)))
        assert written == sorted(written), f"a late write to {name} was accepted"
    print(f"{len({step['term'] for step in steps})} terms in {len(soak.children)} processes")
