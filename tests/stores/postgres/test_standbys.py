"""The stores use only the primary, even if PgBouncer reports an outdated role."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from aioelect import FencedLock, StoreUnavailable
from aioelect.instrumentation import Event, RequestFailed
from aioelect.stores import AdvisoryStore, PostgresStore
from aioelect.stores.abc import Granted, Held, Store
from support.claims import new_claim
from support.pgbouncer import pgbouncer, via
from support.postgres import Postgres, execute, sessions
from support.proxy import Proxy
from support.wait import eventually, eventually_sync

TIMEOUT = 30

both_stores = pytest.mark.parametrize("store_class", [PostgresStore, AdvisoryStore])


@pytest.fixture
def primary(make_postgres: Callable[..., Postgres]) -> Postgres:
    return make_postgres()


@pytest.fixture
def standby(make_postgres: Callable[..., Postgres], primary: Postgres) -> Postgres:
    server = make_postgres()
    server.follow(primary)
    return server


@pytest.fixture
def serializable_role(primary: Postgres, standby: Postgres) -> str:
    """The name of a role whose default isolation level is one that standbys don't support."""
    execute(primary.url, "CREATE USER app SUPERUSER; ALTER USER app SET default_transaction_isolation = serializable")
    eventually_sync(lambda: execute(standby.url, "SELECT 1 FROM pg_roles WHERE rolname = 'app'"), TIMEOUT)
    return "app"


def joined(*urls: str, user: str = "postgres") -> str:
    """Return a URL that lists the hosts of the given URLs."""
    hosts = ",".join(f"127.0.0.1:{urlsplit(url).port}" for url in urls)
    return f"postgresql://{user}@{hosts}/postgres"


async def test_standby_behind_pgbouncer_grants_locks_only_after_its_promotion(standby: Postgres) -> None:
    with pgbouncer(standby.url, 2) as url:
        store = PostgresStore(url)
        with pytest.raises(StoreUnavailable, match="PostgreSQL is read-only"):
            await store.acquire(new_claim(), queue=False, timeout=TIMEOUT)
        standby.promote()
        assert isinstance(await store.acquire(new_claim(), queue=False, timeout=TIMEOUT), Granted)


@pytest.mark.parametrize("old_primary", ["stays down", "returns as a standby"])
async def test_lock_survives_a_switchover_with_a_pgbouncer_for_each_server(
    primary: Postgres, standby: Postgres, old_primary: str
) -> None:
    async def is_renewed() -> bool:
        with suppress(StoreUnavailable):
            return await store.renew(claim, timeout=2)
        return False

    with pgbouncer(primary.url, 1) as first, pgbouncer(standby.url, 1) as second:
        assert execute(second, "SELECT pg_is_in_recovery()") == [(True,)]
        store = PostgresStore(joined(first, second))
        claim = new_claim("a", 600)
        assert isinstance(await store.acquire(claim, queue=False, timeout=TIMEOUT), Granted)
        await eventually(lambda: execute(second, "SELECT 1 FROM pg_namespace WHERE nspname = 'aioelect'"), TIMEOUT)
        primary.stop()
        standby.promote()
        if old_primary == "returns as a standby":
            primary.follow(standby)

        await eventually(is_renewed, TIMEOUT)
        newcomer = PostgresStore(joined(first, second))
        assert isinstance(await newcomer.acquire(new_claim("a"), queue=False, timeout=TIMEOUT), Held)
        assert isinstance(await newcomer.acquire(new_claim("b"), queue=False, timeout=TIMEOUT), Granted)
        assert not execute(second, "SELECT name FROM pg_prepared_statements")


@both_stores
@pytest.mark.parametrize("options", [{}, {"target_session_attrs": "any"}], ids=["default", "any"])
async def test_standby_grants_no_lock(
    standby: Postgres, store_class: Callable[..., Store], options: dict[str, str]
) -> None:
    with pytest.raises(StoreUnavailable) as caught:
        await store_class(standby.url, **options).acquire(new_claim(), queue=False, timeout=TIMEOUT)
    assert caught.value.reason == "readonly"


@both_stores
@pytest.mark.parametrize("listed_in", ["URL", "PGHOST"])
async def test_standby_that_is_listed_first_is_skipped(
    primary: Postgres,
    standby: Postgres,
    store_class: Callable[[str], Store],
    listed_in: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url = joined(standby.url, primary.url)
    if listed_in == "PGHOST":
        monkeypatch.setenv("PGHOST", f"127.0.0.1:{standby.port},127.0.0.1:{primary.port}")
        url = "postgresql://postgres@/postgres"
    async with FencedLock(store_class(url), "a", ttl=300, wait=TIMEOUT):
        assert await store_class(primary.url).holder("a", timeout=TIMEOUT)
        await eventually(lambda: not sessions(standby.url), TIMEOUT)


async def test_host_that_falls_silent_after_the_login_is_skipped_and_closed(primary: Postgres) -> None:
    async with Proxy(primary, raw=True) as silent, Proxy(primary, raw=True) as healthy:
        question = silent.request(lambda command: b"transaction_read_only" in command.args[0], times=None).drop()
        healthy.black_hole()
        store = PostgresStore(joined(via(primary.url, silent.port), via(primary.url, healthy.port)))
        reading = asyncio.create_task(store.holder("a", timeout=TIMEOUT))
        await eventually(lambda: question.hits, TIMEOUT)
        healthy.heal()
        assert await reading is None
        await eventually(lambda: not silent.connections, TIMEOUT)
        assert healthy.connections


@pytest.mark.parametrize("recovery", ["promotion", "restart"])
async def test_callers_with_a_serializable_role_wait_for_a_primary(
    primary: Postgres, standby: Postgres, serializable_role: str, recovery: str
) -> None:
    async def use_lock(name: str) -> bool:
        async with FencedLock(store, name, ttl=300, wait=TIMEOUT, listeners=[events.append]) as term:
            return term.is_valid

    events: list[Event] = []
    store = PostgresStore(joined(primary.url, standby.url, user=serializable_role))
    primary.stop()
    async with asyncio.TaskGroup() as group:
        callers = [group.create_task(use_lock(f"order:{number}")) for number in range(10)]
        await eventually(lambda: any(isinstance(event, RequestFailed) for event in events), TIMEOUT)
        if recovery == "promotion":
            standby.promote()
        else:
            primary.start()
    assert all(caller.result() for caller in callers)


@both_stores
async def test_standby_is_unavailable_to_a_serializable_role(
    standby: Postgres, serializable_role: str, store_class: Callable[[str], Store]
) -> None:
    store = store_class(joined(standby.url, user=serializable_role))
    with pytest.raises(StoreUnavailable, match="PostgreSQL is read-only"):
        await store.acquire(new_claim(), queue=False, timeout=TIMEOUT)


async def test_choosing_a_host_keeps_the_isolation_level_of_a_pooled_session(
    primary: Postgres, standby: Postgres, serializable_role: str
) -> None:
    query = "SELECT pg_backend_pid(), current_setting('transaction_isolation')"
    with pgbouncer(joined(primary.url, user=serializable_role), 1) as pooled:
        [(session, _)] = execute(pooled, query)
        store = PostgresStore(joined(pooled, standby.url, user=serializable_role))
        assert await store.holder("a", timeout=TIMEOUT) is None
        assert execute(pooled, query) == [(session, "serializable")]
