"""The options that several classes share have their effect in each of them. Add a row to `ROWS` for a new class."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import pytest
from fastapi import FastAPI
from httpx import ASGITransport, AsyncClient

import aioelect
from aioelect import (
    Elector,
    FencedLock,
    Lease,
    NotAcquired,
    Partitions,
    ReadWriteLock,
    Run,
    Scheduler,
    Semaphore,
    Term,
    blocking,
)
from aioelect.fastapi import locked
from aioelect.instrumentation import Acquired, Event
from aioelect.stores import RedisStore
from support.commands import PATIENCE
from support.servers import Server
from support.wait import eventually

LONG = 1000

Block = AbstractAsyncContextManager[Any]
Work = Callable[[Term], Awaitable[None]]
Hold = Callable[..., Block]


@asynccontextmanager
async def in_thread(lock: blocking.FencedLock | blocking.ReadLock) -> AsyncIterator[blocking.Term]:
    term = await asyncio.to_thread(lock.acquire)
    try:
        yield term
    finally:
        await asyncio.to_thread(term.release)


@asynccontextmanager
async def started(service: blocking.Elector | blocking.Scheduler) -> AsyncIterator[None]:
    service.start()
    try:
        yield
    finally:
        await asyncio.to_thread(service.stop)


@asynccontextmanager
async def as_blocking_leader(elector: blocking.Elector) -> AsyncIterator[blocking.Term]:
    async with started(elector):
        yield await eventually(lambda: elector.term, PATIENCE)


@asynccontextmanager
async def in_route(dependency: Any) -> AsyncIterator[Term]:
    app, terms, finish = FastAPI(), list[Term](), asyncio.Event()

    @app.post("/")
    async def route(term: Annotated[Term, dependency]) -> None:
        terms.append(term)
        await finish.wait()

    async with AsyncClient(transport=ASGITransport(app)) as client, asyncio.TaskGroup() as group:
        group.create_task(client.post("http://shop/"))
        yield (await eventually(lambda: terms, PATIENCE))[0]
        finish.set()


@asynccontextmanager
async def in_work(
    running: Callable[[Any, Work], Block], service: Any, last_step: Work | None = None
) -> AsyncIterator[Term]:
    """Provide the term of a service's work. Once the service is stopping, the work takes `last_step`, and returns."""
    terms: list[Term] = []

    async def work(term: Term) -> None:
        terms.append(term)
        async for _ in term.every(LONG):
            pass
        if last_step:
            await last_step(term)

    async with running(service, work):
        yield (await eventually(lambda: terms, PATIENCE))[0]


def consuming(partitions: Partitions, work: Work) -> Block:
    return partitions.running(lambda partition: work(partition.term))


def scheduling(scheduler: Scheduler | blocking.Scheduler, work: Work) -> Block:
    @scheduler.job(3e8, immediately=True)
    async def job(run: Run[None]) -> None:
        await work(run.term)

    return scheduler.running() if isinstance(scheduler, Scheduler) else started(scheduler)


@dataclass
class Row:
    """A class, a function that turns its objects into a block with a term, and the other arguments that it needs."""

    make: Callable[..., object]
    enter: Hold = lambda lock: lock
    arguments: Mapping[str, object] = field(default_factory=dict)


ROWS = {
    "FencedLock": Row(FencedLock),
    "Lease": Row(Lease),
    "Semaphore": Row(Semaphore, arguments={"permits": 1}),
    "ReadWriteLock.read": Row(ReadWriteLock, ReadWriteLock.read),
    "ReadWriteLock.write": Row(ReadWriteLock, ReadWriteLock.write),
    "Elector": Row(Elector, partial(in_work, Elector.running)),
    "Partitions": Row(Partitions, partial(in_work, consuming), {"count": 1}),
    "Scheduler": Row(Scheduler, partial(in_work, scheduling)),
    "blocking.FencedLock": Row(blocking.FencedLock, in_thread),
    "blocking.Lease": Row(blocking.Lease, in_thread),
    "blocking.Semaphore": Row(blocking.Semaphore, in_thread, {"permits": 1}),
    "blocking.ReadWriteLock.read": Row(blocking.ReadWriteLock, lambda lock: in_thread(lock.read())),
    "blocking.ReadWriteLock.write": Row(blocking.ReadWriteLock, lambda lock: in_thread(lock.write())),
    "blocking.Elector": Row(blocking.Elector, as_blocking_leader),
    "blocking.Scheduler": Row(blocking.Scheduler, partial(in_work, scheduling)),
    "locked": Row(locked, in_route),
}


def rows_with(option: str, *, except_for: object = None) -> pytest.MarkDecorator:
    """Repeat a test for each row that accepts an option."""
    rows = [
        pytest.param(row, id=label)
        for label, row in ROWS.items()
        if option in inspect.signature(row.make).parameters and row.make is not except_for
    ]
    return pytest.mark.parametrize("row", rows)


@pytest.fixture
def hold(row: Row, server: Server, name: str) -> Hold:
    """Create an object of the row's class with the given options, and return a block that holds its term."""
    return lambda *steps, **options: row.enter(row.make(server.url, name, **row.arguments, **options), *steps)


@pytest.fixture
def store(server: Server) -> RedisStore:
    return RedisStore(server.client())


def test_every_class_with_a_ttl_has_a_row() -> None:
    exported = [getattr(module, name) for module in (aioelect, blocking) for name in module.__all__]
    classes = [each for each in exported if inspect.isclass(each)]
    with_ttl = {each for each in classes if "ttl" in inspect.signature(each.__init__).parameters}
    assert with_ttl == {row.make for row in ROWS.values()} - {locked}


@rows_with("ttl")
async def test_ttl_is_the_lifetime_of_the_lock(hold: Hold, store: RedisStore) -> None:
    async with hold(ttl=LONG) as term:
        holder = await store.holder(term.resource, timeout=PATIENCE)
    assert holder and holder.remaining == pytest.approx(LONG, rel=0.2)


@rows_with("wait", except_for=locked)  # it answers with 409 instead, as test_fastapi.py shows
async def test_wait_limits_the_time_spent_on_a_held_lock(hold: Hold, store: RedisStore, name: str) -> None:
    async with FencedLock(store, name, ttl=LONG), Semaphore(store, name, permits=1, ttl=LONG):
        with pytest.raises(NotAcquired):
            async with asyncio.timeout(PATIENCE), hold(wait=0.01):
                pass


@rows_with("min_hold")
async def test_min_hold_keeps_the_lock_after_its_release(hold: Hold, store: RedisStore) -> None:
    async with hold(ttl=LONG, min_hold=LONG / 2) as term:
        pass

    async def is_released_but_held() -> bool:
        holder = await store.holder(term.resource, timeout=PATIENCE)
        assert holder and holder.remaining
        return holder.remaining <= LONG / 2

    await eventually(is_released_but_held, PATIENCE)


@rows_with("identity")
async def test_identity_is_shown_to_other_instances(hold: Hold, store: RedisStore) -> None:
    async with hold(identity="pod-7") as term:
        holder = await store.holder(term.resource, timeout=PATIENCE)
        readers = await store.readers(term.resource, timeout=PATIENCE)
    assert holder and "pod-7" in (holder.identity, *readers)


@rows_with("prefix")
async def test_prefix_begins_every_key(hold: Hold, server: Server, name: str) -> None:
    async with hold(prefix="shop"):
        assert {key.split(b":")[0] for key in server.call("KEYS", f"*{name}*")} == {b"shop"}


@rows_with("tokens")
async def test_tokens_supplies_the_fencing_token(hold: Hold) -> None:
    async with hold(tokens=lambda _: asyncio.sleep(0, 33)) as term:
        assert term.token == 33


@rows_with("listeners")
async def test_listeners_are_told_of_the_term(hold: Hold) -> None:
    events: list[Event] = []
    async with hold(listeners=[events.append]) as term:
        assert term.resource in [event.term.resource for event in events if isinstance(event, Acquired)]


@rows_with("metadata")
async def test_metadata_is_shown_to_other_instances(hold: Hold, store: RedisStore, name: str) -> None:
    async with hold(metadata={"url": "http://pod-7"}):
        leader = await Elector(store, name).leader()
    assert leader and leader.metadata == {"url": "http://pod-7"}


@rows_with("shutdown_timeout")
async def test_shutdown_timeout_limits_the_last_step_of_the_work(hold: Hold) -> None:
    finished: list[Term] = []

    async def last_step(term: Term) -> None:
        await asyncio.sleep(5)  # the default would allow this
        finished.append(term)

    async with hold(last_step, shutdown_timeout=0.01):
        pass
    assert not finished
