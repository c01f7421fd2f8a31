"""Requests that are made together share a statement and a commit, but not their failures."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import asyncpg
import pytest

from aioelect import StoreRejected
from aioelect.stores import PostgresStore
from aioelect.stores.abc import Claim, Granted, Held
from support.claims import new_claim
from support.pgbouncer import pgbouncer, via
from support.postgres import Postgres, execute, hanging
from support.proxy import Proxy
from support.wait import eventually

TIMEOUT = 30


@pytest.fixture(params=["direct", "pgbouncer"])
def url(postgres: str, request: pytest.FixtureRequest) -> Iterator[str]:
    """The URL of a database that has the schema."""
    execute(postgres, ";".join(PostgresStore(postgres).ddl))
    if request.param == "direct":
        yield postgres
    else:
        with pgbouncer(postgres, 4) as pooled:
            yield pooled


@pytest.fixture
async def proxy(shared_postgres: Postgres) -> AsyncIterator[Proxy]:
    async with Proxy(shared_postgres, raw=True) as proxy:
        yield proxy


@pytest.fixture
async def admin(postgres: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(postgres)
    yield connection
    await connection.close()


def acquire(store: PostgresStore, claim: Claim | str) -> asyncio.Task[Granted | Held]:
    claim = new_claim(claim) if isinstance(claim, str) else claim
    return asyncio.create_task(store.acquire(claim, queue=True, timeout=TIMEOUT))


async def granted(*attempts: asyncio.Task[Granted | Held]) -> bool:
    return all(isinstance(answer, Granted) for answer in await asyncio.gather(*attempts))


def held(url: str) -> str:
    """Return the names of the locks that have an owner, as one string."""
    return "".join(
        name for (name,) in execute(url, "SELECT name FROM aioelect.locks WHERE owner IS NOT NULL ORDER BY 1")
    )


async def test_requests_of_all_kinds_share_a_round_trip(postgres: str, proxy: Proxy) -> None:
    store = PostgresStore(via(postgres, proxy.port))
    ending = new_claim("lock-z")
    assert await granted(acquire(store, ending), acquire(store, "lock-y"))
    for name in "old", "kept":
        await store.write_record(name, name, expected=None, timeout=TIMEOUT)
    proxy.commands.clear()
    released, denial, holder, grant, *records = await asyncio.gather(
        store.release(ending, timeout=TIMEOUT),
        store.acquire(new_claim("lock-y"), queue=False, timeout=TIMEOUT),
        store.holder("lock-x", timeout=TIMEOUT),
        store.acquire(new_claim("lock-w"), queue=False, timeout=TIMEOUT),
        store.read_record("kept", timeout=TIMEOUT),
        store.write_record("kept", "new", expected="other", timeout=TIMEOUT),
        store.delete_record("old", expected="old", timeout=TIMEOUT),
    )
    assert (released, type(denial), holder, type(grant), records) == (True, Held, None, Granted, ["kept", False, True])
    assert sum(b"operation" in command.args[0] for command in proxy.commands) == 1


async def test_batch_has_too_few_requests_to_overflow_the_subtransaction_cache(postgres: str, proxy: Proxy) -> None:
    store = PostgresStore(via(postgres, proxy.port))
    assert await granted(*(acquire(store, str(n)) for n in range(200)))
    assert 1 < max(command.args[0].count(b'"acquire"') for command in proxy.commands) < 64


@pytest.mark.parametrize(
    ("write", "default"), [("grant", "on"), ("grant", "off"), ("record", "off"), ("renewal", "off")]
)
async def test_confirmed_write_survives_a_crash_whatever_is_in_its_batch(
    make_postgres: Callable[..., Postgres], write: str, default: str
) -> None:
    server = make_postgres(synchronous_commit=default, autovacuum="off")
    store = PostgresStore(server.url)
    claims = {name: new_claim(name) for name in "abrxyz"}
    assert await granted(*(acquire(store, claim) for claim in claims.values()))
    # The connection for renewals opens in the background, and flushes the log. That must not follow the release of "x".
    assert await store.renew(claims["r"], timeout=TIMEOUT)
    # Without this process, the log reaches the disk only if a commit waits for it.
    [(writer,)] = execute(server.url, "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
    with hanging(writer):
        request: Awaitable[object]
        if write == "grant":
            request, rows = acquire(store, "m"), "locks WHERE name = 'm'"
        elif write == "record":
            request, rows = store.write_record("m", "", expected=None, timeout=TIMEOUT), "records"
        else:
            request = store.renew(claims["r"]._replace(ttl=7200), timeout=TIMEOUT)
            rows = "locks WHERE expires > now() + interval '1 hour'"
        # Requests run in the order of their names, so "m" is between releases and denials, which need no disk.
        releases = [store.release(claims[name], timeout=TIMEOUT) for name in "ay"]
        await asyncio.gather(request, *releases, acquire(store, "b"), acquire(store, "z"))
        assert await store.release(claims["x"], timeout=TIMEOUT)
        os.kill(writer, signal.SIGKILL)
        server.crash()
    server.start()
    assert execute(server.url, f"SELECT 1 FROM aioelect.{rows}")
    assert "x" in held(server.url)  # the crash has lost what didn't wait for the disk


async def test_write_of_a_record_waits_for_the_disk_but_a_read_does_not(postgres: str) -> None:
    store = PostgresStore(postgres)
    execute(postgres, ";".join(store.ddl))
    execute(postgres, "SELECT setval('aioelect.flush', 2)")  # a batch that waits for the disk sets this to 1
    assert await store.read_record("a", timeout=TIMEOUT) is None
    assert execute(postgres, "SELECT last_value FROM aioelect.flush") == [(2,)]
    assert await store.write_record("a", "", expected=None, timeout=TIMEOUT)
    assert execute(postgres, "SELECT last_value FROM aioelect.flush") == [(1,)]


@pytest.fixture
def without_its_standby(make_postgres: Callable[..., Postgres]) -> str:
    """The URL of a server whose commits wait for a standby that never comes, and whose statements time out."""
    url = make_postgres(synchronous_standby_names="*", synchronous_commit="off").url
    execute(url, ";".join(PostgresStore(url).ddl))
    execute(url, "ALTER DATABASE postgres SET statement_timeout = '1s'")
    return url


def is_waiting_for_the_standby(url: str) -> bool:
    return bool(execute(url, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"))


async def test_statement_timeout_does_not_confirm_a_grant_that_the_standby_lacks(without_its_standby: str) -> None:
    attempt = acquire(PostgresStore(without_its_standby), "a")
    await eventually(lambda: is_waiting_for_the_standby(without_its_standby), TIMEOUT)
    await asyncio.wait({attempt}, timeout=2)
    assert attempt.cancel()


async def test_batch_that_waits_to_be_durable_does_not_block_other_notifications(without_its_standby: str) -> None:
    execute(without_its_standby, "ALTER DATABASE postgres RESET statement_timeout")
    writing = asyncio.create_task(PostgresStore(without_its_standby).write_record("a", "", expected=None, timeout=60))
    await eventually(lambda: is_waiting_for_the_standby(without_its_standby), TIMEOUT)
    execute(without_its_standby, "SET lock_timeout = '5s'; NOTIFY application")
    assert writing.cancel()


@pytest.mark.parametrize("missing", [300, 5], ids=["within the requests", "before the Sync message"])
@pytest.mark.parametrize("renewing", [False, True], ids=["acquisitions", "renewals"])
async def test_network_failure_between_two_packets_leaves_no_row_locked(
    postgres: str, proxy: Proxy, missing: int, renewing: bool
) -> None:
    def cut_short(data: bytes) -> bytes:
        if b"lock-" not in data:
            return data
        proxy.black_hole()
        return data[:-missing]

    store = PostgresStore(via(postgres, proxy.port))
    claims = [new_claim(f"lock-{n}") for n in range(20)]
    assert await granted(*(acquire(store, claim) for claim in claims))
    assert await store.renew(claims[0], timeout=TIMEOUT)
    [(before,)] = execute(postgres, "SELECT now()")
    proxy.rewrite = cut_short
    batch = asyncio.gather(*(store.renew(c, timeout=TIMEOUT) if renewing else acquire(store, c) for c in claims))
    await eventually(lambda: not proxy.open.is_set(), TIMEOUT)
    if missing == 5:
        waiting = (
            "SELECT 1 FROM pg_stat_activity WHERE query ~ '^CALL' AND query_start > %s AND wait_event = 'ClientRead'"
        )
        await eventually(lambda: execute(postgres, waiting, before), TIMEOUT)
    assert len(execute(postgres, "SELECT name FROM aioelect.locks FOR UPDATE NOWAIT")) == 20
    assert not batch.done()
    batch.cancel()
    await store.aclose()
    await asyncio.gather(batch, return_exceptions=True)


@pytest.mark.parametrize(
    "statement",
    ["INSERT INTO aioelect.locks (name) VALUES ('b'), ('d')", "SELECT FROM aioelect.locks FOR UPDATE"],
    ids=["new rows", "existing rows"],
)
async def test_locked_rows_delay_only_their_own_requests(url: str, admin: asyncpg.Connection, statement: str) -> None:
    if statement.startswith("SELECT"):
        await admin.execute("INSERT INTO aioelect.locks (name, expires) VALUES ('b', now()), ('d', now())")
    await admin.execute(f"BEGIN; {statement}")
    store = PostgresStore(url)
    a, b, c, d, e = (acquire(store, name) for name in "abcde")
    assert await granted(a, c, e)
    assert await granted(acquire(store, "f"))
    assert not b.done() and not d.done()
    await admin.execute("ROLLBACK")
    assert await granted(b, d)


async def test_failing_requests_fail_alone(url: str, postgres: str) -> None:
    execute(postgres, "ALTER TABLE aioelect.locks ADD CHECK (name <> 'b' OR owner IS NULL)")
    store = PostgresStore(url)
    a, refused, c, unstorable, e = (acquire(store, name) for name in ["a", "b", "c", "d\0", "e"])
    assert await granted(a, c, e)
    with pytest.raises(StoreRejected, match=r"'b' \(23514"):
        await refused
    with pytest.raises(StoreRejected, match="22P05"):
        await unstorable
    assert execute(postgres, "SELECT name FROM aioelect.locks ORDER BY 1") == [("a",), ("c",), ("e",)]


async def test_cancelled_request_is_not_sent_and_does_not_affect_its_batch(postgres: str, proxy: Proxy) -> None:
    store = PostgresStore(via(postgres, proxy.port))
    assert await granted(acquire(store, "a"))
    sent = [acquire(store, name) for name in "bc"]
    request = proxy.request(lambda command: b'"acquire"' in command.args[0]).hold()
    await request.reached()
    queued = [acquire(store, name) for name in "de"]
    await asyncio.sleep(0)
    sent[0].cancel()
    queued[0].cancel()
    request.release()
    assert await granted(sent[1], queued[1])
    assert held(postgres) == "abce"


async def test_request_is_sent_after_all_others_of_its_batch_were_cancelled(url: str, postgres: str) -> None:
    store = PostgresStore(url)
    cancelled = acquire(store, "a")
    await asyncio.sleep(0)
    cancelled.cancel()
    assert await granted(acquire(store, "b"))
    assert held(postgres) == "b"


async def test_batches_that_wait_for_each_other_do_not_deadlock(url: str, postgres: str) -> None:
    # Each batch acquires one lock, waits until the other batch has done so too, and then needs the other's row. The
    # semaphore "s" makes that possible, since its row "s#0" comes after "s!", although its name comes first.
    execute(
        postgres,
        """
        CREATE SEQUENCE arrivals;
        CREATE FUNCTION meet() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM nextval('public.arrivals');
            WHILE (SELECT last_value FROM public.arrivals) < 2 LOOP PERFORM pg_sleep(0.001); END LOOP;
            RETURN NULL;
        END $$;
        CREATE TRIGGER meet AFTER INSERT ON aioelect.locks FOR EACH ROW EXECUTE FUNCTION meet();
        """,
    )
    one, other = PostgresStore(url), PostgresStore(url)
    permit = one.any_permit(1).acquire(new_claim("s"), queue=False, timeout=TIMEOUT)
    answers = await asyncio.gather(permit, acquire(one, "s!"), acquire(other, "s!"), acquire(other, "s#0"))
    assert sum(isinstance(answer, Granted) for answer in answers) == 2
    assert held(postgres) == "s!s#0"
