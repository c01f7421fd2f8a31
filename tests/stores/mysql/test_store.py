"""The traps of MySQL and MariaDB. The contract covers names that differ only in case, accents or trailing spaces."""

import asyncio
import json
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

from aioelect import FencedLock, Lease, StoreRejected, StoreUnavailable
from aioelect.instrumentation import RequestFailed
from aioelect.stores import MysqlStore
from aioelect.stores.abc import Claim, Granted, Held
from support.claims import new_claim
from support.commands import Shell
from support.mysql import MARIADB, Mysql, connect, execute
from support.proxy import Proxy
from support.wait import eventually

TIMEOUT = 10
LONG = 300
DOCS = Path(__file__).parents[3] / "docs"


async def take(store: MysqlStore, claim: Claim) -> int:
    answer = await store.acquire(claim, queue=False, timeout=TIMEOUT)
    assert isinstance(answer, Granted) and answer.token
    return answer.token


@contextmanager
def global_setting(url: str, name: str, value: object) -> Iterator[None]:
    [(before,)] = execute(url, f"SELECT @@global.{name}")
    execute(url, f"SET GLOBAL {name} = {value!r}")
    try:
        yield
    finally:
        execute(url, f"SET GLOBAL {name} = {before!r}")


def new_user(url: str, *grants: str) -> str:
    """Create a user with a password, and return its URL."""
    user, database = secrets.token_hex(4), url.rpartition("/")[2]
    account = f"'{user}'@'127.0.0.1'"
    execute(url, f"CREATE USER {account} IDENTIFIED BY 'sé/cret'")
    execute(url, *(grant.replace("app.", f"{database}.").replace("'app'", account) for grant in grants))
    return url.replace("root@", f"{user}:s%C3%A9%2Fcret@")


def is_running(url: str, statement: str) -> bool:
    rows = execute(url, "SELECT info FROM information_schema.processlist WHERE db = DATABASE()")
    return any(info and info.lstrip().startswith(statement) for (info,) in rows)


async def test_longest_name_is_listed_in_full(url: str) -> None:
    store, name = MysqlStore(url), "🔒" * 50
    async with FencedLock(store, name):
        assert await store.names(timeout=TIMEOUT) == [name]


async def test_expiry_does_not_depend_on_the_time_zone(url: str) -> None:
    await take(MysqlStore(url), new_claim())
    with global_setting(url, "time_zone", "-11:00"):
        holder = await MysqlStore(url).holder("a", timeout=TIMEOUT)
    assert holder and holder.remaining and LONG - 60 < holder.remaining <= LONG


@pytest.mark.parametrize(("setting", "value"), [("autocommit", 0), ("sql_mode", "ANSI,NO_BACKSLASH_ESCAPES")])
async def test_defaults_of_the_server_change_nothing(url: str, setting: str, value: object) -> None:
    with global_setting(url, setting, value):
        await take(MysqlStore(url), new_claim("\\'; --"))
    assert execute(url, "SELECT name FROM aioelect_locks") == [(b"\\'; --",)]


async def test_each_new_name_is_granted_to_one_of_its_concurrent_claims(url: str) -> None:
    stores = [MysqlStore(url) for _ in range(4)]
    for name in map(str, range(30)):
        asking = (store.acquire(new_claim(name), queue=True, timeout=TIMEOUT) for store in stores)
        assert sum(isinstance(answer, Granted) for answer in await asyncio.gather(*asking)) == 1


async def test_acquisition_is_retried_after_a_deadlock_with_another_insert(url: str) -> None:
    """The store's own inserts can't be made to deadlock on demand, so a trigger makes this one lock a second row."""
    events: list[object] = []
    execute(
        url,
        "CREATE TABLE turns (id INT PRIMARY KEY, count INT)",
        "INSERT INTO turns VALUES (1, 0), (2, 0), (3, 0), (4, 0), (5, 0)",
        "CREATE TRIGGER wait AFTER INSERT ON aioelect_locks FOR EACH ROW UPDATE turns SET count = 0 WHERE id = 1",
    )
    with connect(url) as other, other.cursor() as cursor:
        other.begin()
        cursor.execute("UPDATE turns SET count = 1")  # InnoDB rolls back the transaction that has changed fewer rows
        acquiring = asyncio.create_task(FencedLock(MysqlStore(url), "a", listeners=[events.append]).acquire())
        await eventually(lambda: is_running(url, "UPDATE turns"))
        cursor.execute("INSERT INTO aioelect_locks VALUES ('a', NULL, NULL, 0, 0, 0, 0, 0, 0, '', NULL)")
    assert await (await acquiring).release()
    assert any(isinstance(event, RequestFailed) and "Deadlock" in str(event.error) for event in events)


async def test_locked_row_fails_only_its_own_request(url: str) -> None:
    store, claims = MysqlStore(url), [new_claim(name) for name in "abc"]
    for claim in claims:
        await take(store, claim)
    with connect(url) as other, other.cursor() as cursor:
        other.begin()
        cursor.execute("SELECT * FROM aioelect_locks WHERE name = 'b' FOR UPDATE")
        for request in store.renew, store.release:
            a, b, c = await asyncio.gather(*(request(each, timeout=TIMEOUT) for each in claims), return_exceptions=True)
            assert a is c is True
            assert isinstance(b, StoreUnavailable) and b.reason == "locked"


@pytest.mark.full
async def test_renewal_does_not_wait_for_the_locked_rows_of_other_locks(url: str) -> None:
    store, claims = MysqlStore(url), [new_claim(str(number)) for number in range(20)]
    await asyncio.gather(*(take(store, claim) for claim in claims))
    with connect(url) as other, other.cursor() as cursor:
        other.begin()
        for claim in claims[:-1]:
            cursor.execute("SELECT * FROM aioelect_locks WHERE name = %s FOR UPDATE", [claim.name])
        *blocked, unrelated = [asyncio.create_task(store.renew(claim, timeout=TIMEOUT)) for claim in claims]
        assert await unrelated
        assert not blocked[-1].done()
    await asyncio.gather(*blocked, return_exceptions=True)


async def test_idle_connection_outlasts_a_short_wait_timeout(proxied: str, url: str, proxy: Proxy) -> None:
    store, claim = MysqlStore(proxied), new_claim()
    with global_setting(url, "wait_timeout", 1):
        await take(store, claim)
        assert await store.renew(claim, timeout=TIMEOUT)
        with connect(url) as witness:
            gone = f"SELECT 1 FROM information_schema.processlist WHERE id = {witness.thread_id()}"
            await eventually(lambda: not execute(url, gone), TIMEOUT)
    assert await store.renew(claim, timeout=TIMEOUT) and await store.release(claim, timeout=TIMEOUT)
    assert proxy.accepted == 2


async def test_closed_connection_does_not_fail_an_acquisition(proxied: str, proxy: Proxy) -> None:
    store = MysqlStore(proxied)
    assert await store.holder("a", timeout=TIMEOUT) is None
    proxy.cut()
    async with FencedLock(store, "a", wait=0):
        assert proxy.accepted > 1


async def test_demoted_primary_grants_nothing_even_to_root(proxied: str, url: str, proxy: Proxy) -> None:
    store, claim = MysqlStore(proxied), new_claim()
    await take(store, claim)
    assert await store.renew(claim, timeout=TIMEOUT)
    with global_setting(url, "read_only", 1):
        for request in take(store, new_claim("b")), store.renew(claim, timeout=TIMEOUT):
            with pytest.raises(StoreUnavailable, match="read-only"):
                await request
        assert execute(url, "SELECT name FROM aioelect_locks") == [(b"a",)]
    connections = proxy.accepted
    assert await store.renew(claim, timeout=TIMEOUT)
    assert proxy.accepted == connections + 1  # which would reach the new primary


@pytest.mark.parametrize("value", ["OFF", "ON", "NO_LOCK", "NO_LOCK_NO_ADMIN"])
async def test_read_only_may_be_a_string_as_on_mariadb_12(proxied: str, proxy: Proxy, value: str) -> None:
    variable = b"@@read_only"
    proxy.rewrite = lambda data: data.replace(variable, b"@mode".ljust(len(variable)))
    store = MysqlStore(proxied, init_command=f"SET @mode = '{value}'")
    with nullcontext() if value == "OFF" else pytest.raises(StoreUnavailable, match="read-only"):
        await take(store, new_claim())


@pytest.mark.parametrize("version", ["mysql-8.0"])  # which writes a binary log by default
async def test_statement_based_binary_log_is_rejected(url: str) -> None:
    with global_setting(url, "binlog_format", "STATEMENT"), pytest.raises(StoreRejected, match="ROW or MIXED"):
        await take(MysqlStore(url), new_claim())


async def test_user_who_may_not_create_tables_works_after_the_documented_setup(mysql: Mysql) -> None:
    url = mysql.database()
    store = MysqlStore(new_user(url, "GRANT SELECT, INSERT, UPDATE, DELETE ON app.* TO 'app'"))
    with pytest.raises(StoreRejected, match=r"run `store\.ddl`"):
        await take(store, new_claim())
    execute(url, *store.ddl)
    grants = re.findall("^GRANT .*", (DOCS / "stores/mysql.md").read_text(), re.MULTILINE)
    store = MysqlStore(new_user(url, *grants))
    async with FencedLock(store, "a", wait=0) as term:
        await term.renew()
    assert await store.write_record("a", "b", expected=None, timeout=TIMEOUT)


async def test_wrong_password_is_rejected_and_not_shown(url: str) -> None:
    with pytest.raises(StoreRejected, match="correct the user and password") as caught:
        await take(MysqlStore(url.replace("root@", "root:secret@")), new_claim())
    assert "secret" not in str(caught.value)


async def test_reading_creates_no_tables(mysql: Mysql) -> None:
    store = MysqlStore(url := mysql.database())
    assert not await store.names(timeout=TIMEOUT) and await store.read_record("a", timeout=TIMEOUT) is None
    assert not execute(url, "SHOW TABLES")


async def test_prefixes_are_independent(url: str) -> None:
    async with FencedLock(url, "a"), FencedLock(url, "a", prefix="shop", wait=0):
        assert execute(url, "SELECT name FROM shop_locks") == [(b"a",)]


async def test_rows_of_unused_names_are_deleted_and_held_locks_stay(url: str) -> None:
    store = MysqlStore(url)
    for first in range(0, 1200, 100):  # all at once, they would time out on a slow machine
        await asyncio.gather(*(take(store, new_claim(str(first + number))) for number in range(100)))
    # Two minutes pass, in which all locks expire but one.
    execute(url, "UPDATE aioelect_locks SET token = token - 120000000, expires = IF(name = '7', expires, 1)")
    [(highest,)] = execute(url, "SELECT MAX(token) FROM aioelect_locks WHERE name <> '7'")
    store = MysqlStore(url)
    await take(store, claim := new_claim("recent"))
    await store.release(claim, timeout=TIMEOUT)
    await eventually(lambda: execute(url, "SELECT name FROM aioelect_locks") == [(b"7",), (b"recent",)], TIMEOUT)
    assert execute(url, "SELECT token FROM aioelect_token_floor") == [(highest,)]


async def test_token_exceeds_that_of_a_deleted_row_after_the_clock_is_set_back(url: str) -> None:
    store = MysqlStore(url)
    deleted = await take(store, new_claim("other")) + 3600_000_000
    execute(url, f"INSERT INTO aioelect_token_floor VALUES (1, {deleted})")
    assert await take(store, new_claim()) > deleted


async def test_released_lock_is_reserved_for_its_waiter_until_that_leaves(url: str) -> None:
    store, holder, waiter = MysqlStore(url), new_claim(), new_claim()
    await take(store, holder)
    assert isinstance(await store.acquire(waiter, queue=True, timeout=TIMEOUT), Held)
    # These requests share a batch, so no time passes between them.
    _, reserved, _, free = await asyncio.gather(
        store.release(holder, timeout=TIMEOUT),
        store.acquire(new_claim(), queue=True, timeout=TIMEOUT),
        store.release(waiter, timeout=TIMEOUT),
        store.acquire(new_claim(), queue=False, timeout=TIMEOUT),
    )
    assert reserved == Held(1.0) and isinstance(free, Granted)


@pytest.mark.parametrize("is_reserved", [False, True])
async def test_longest_waiter_gets_the_lock_although_another_asks_first(url: str, is_reserved: bool) -> None:
    store, holder, longest, fastest = MysqlStore(url), new_claim(), new_claim(), new_claim()
    await take(store, holder)
    with store.watch("a", lambda _: None, waiter=longest.waiter):
        await asyncio.sleep(0.7)  # its head start
        steps = [store.acquire(longest, queue=True, timeout=TIMEOUT), store.release(holder, timeout=TIMEOUT)]
        *_, refused, granted = await asyncio.gather(
            store.acquire(fastest, queue=True, timeout=TIMEOUT),
            *(reversed(steps) if is_reserved else steps),
            store.acquire(fastest, queue=True, timeout=TIMEOUT),
            store.acquire(longest, queue=True, timeout=TIMEOUT),
        )
    assert isinstance(refused, Held) and isinstance(granted, Granted)


async def test_reservation_is_longer_for_a_distant_waiter(proxied: str, url: str, proxy: Proxy) -> None:
    near, distant, holder, waiter = MysqlStore(url), MysqlStore(proxied), new_claim(), new_claim()
    await take(near, holder)
    await distant.names(timeout=TIMEOUT)
    proxy.reply(times=None).delay(0.2)
    hints = list[float]()
    with distant.watch("a", hints.append, waiter=waiter.waiter):
        await eventually(lambda: len(hints) >= 2)  # the second comes from a poll
        await distant.acquire(waiter, queue=True, timeout=TIMEOUT)
    _, reserved = await asyncio.gather(
        near.release(holder, timeout=TIMEOUT), near.acquire(new_claim(), queue=False, timeout=TIMEOUT)
    )
    assert isinstance(reserved, Held) and reserved.remaining > 1.5


async def test_dead_waiter_delays_only_one_acquisition(url: str) -> None:
    store, holder = MysqlStore(url), new_claim()
    await take(store, holder)
    await store.acquire(new_claim(), queue=True, timeout=TIMEOUT)
    await store.release(holder, timeout=TIMEOUT)
    for wait in TIMEOUT, 0:
        async with FencedLock(store, "a", ttl=LONG, wait=wait):
            pass


async def test_cancelled_acquisition_is_undone_after_it_has_arrived(proxied: str, url: str, proxy: Proxy) -> None:
    store = MysqlStore(proxied)
    await store.names(timeout=TIMEOUT)
    held_back = proxy.request().delay(0.05)
    acquiring = asyncio.create_task(Lease(store, "a", ttl=LONG, wait=0).acquire())
    await held_back.reached()
    acquiring.cancel()
    await asyncio.wait({acquiring})
    await eventually(lambda: execute(url, "SELECT name, owner FROM aioelect_locks") == [(b"a", None)])


async def test_token_condition_of_the_fencing_guide_rejects_an_earlier_holder(url: str) -> None:
    [update] = re.findall(r"^\| SQL \| `(.*)` \|", (DOCS / "guides/fencing.md").read_text(), re.MULTILINE)
    execute(url, "CREATE TABLE stock (sku CHAR(1), qty INT, fence_token BIGINT DEFAULT 0)")
    execute(url, "INSERT INTO stock (sku, qty) VALUES ('a', 100)")

    def write(token: int, *, found_rows: bool = True) -> int:
        with connect(url, found_rows=found_rows) as connection, connection.cursor() as cursor:
            return int(cursor.execute(re.sub(r":(\w+)", r"%(\1)s", update), {"sku": "a", "token": token}))

    async with FencedLock(url, "a") as earlier:
        assert write(earlier.token) == 1
    async with FencedLock(url, "a") as later:
        assert (write(later.token), write(earlier.token), write(later.token)) == (1, 0, 1)
        assert write(later.token, found_rows=False) == 0  # the trap that docs/stores/mysql.md describes


@pytest.mark.parametrize("version", [MARIADB])
async def test_command_line_lists_shows_and_releases_a_lock(url: str, shell: Shell) -> None:
    store, claim = MysqlStore(url), new_claim("stock")
    token = await take(store, claim)
    for command in ["ls"], ["show", "stock"], ["release", "stock", "--token", str(token)]:
        program = shell.aioelect(*command, "--json", "--store", url.replace("mysql:", "mariadb+pymysql:"))
        assert await program.exited() == 0, program.err
        assert str(token) in json.dumps(json.loads(program.out))
    assert not await store.renew(claim, timeout=TIMEOUT)
