"""The stores accept the URL options of SQLAlchemy and libpq."""

from collections.abc import Callable
from pathlib import Path

import pytest
import trustme

from aioelect import ConfigurationError, FencedLock, StoreError, StoreRejected
from aioelect.stores import AdvisoryStore, PostgresStore
from support.postgres import Postgres, execute
from support.proxy import Proxy

TIMEOUT = 20


async def connect(url: str) -> None:
    await PostgresStore(url).holder("a", timeout=TIMEOUT)


@pytest.mark.parametrize(
    "options",
    [
        "ssl=prefer&connect_timeout=10&channel_binding=prefer&gssencmode=disable&prepared_statement_cache_size=500",
        "ssl=false&keepalives=1&keepalives_idle=30&tcp_user_timeout=1000&prepared_statement_cache_size=0",
    ],
)
async def test_harmless_options_are_accepted(postgres: str, options: str) -> None:
    for store in PostgresStore(f"{postgres}?{options}"), AdvisoryStore(f"{postgres}?{options}"):
        async with FencedLock(store, "a") as term:
            await term.renew()


async def test_settings_reach_the_server(postgres: str) -> None:
    async with FencedLock(PostgresStore(f"{postgres}?options=-c%20application_name%3Dshop"), "a"):
        assert execute(postgres, "SELECT pid FROM pg_stat_activity WHERE application_name = 'shop'")


async def test_each_repeated_host_is_tried(shared_postgres: Postgres, postgres: str) -> None:
    database = postgres.rpartition("/")[2]
    await connect(f"postgresql+psycopg://postgres@/{database}?host=127.0.0.1:{shared_postgres.port}&host=127.0.0.1:1")


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1:{frozen},127.0.0.1:{healthy}/{database}",
        "/{database}?host=127.0.0.1:{frozen}&host=127.0.0.1:{healthy}",
        "/{database}?host=127.0.0.1,127.0.0.1&port={frozen},{healthy}",
    ],
)
async def test_frozen_host_is_skipped(shared_postgres: Postgres, postgres: str, address: str) -> None:
    async with Proxy(shared_postgres, raw=True) as proxy:
        proxy.black_hole()
        address = address.format(frozen=proxy.port, healthy=shared_postgres.port, database=postgres.rpartition("/")[2])
        async with FencedLock(PostgresStore(f"postgresql://postgres@{address}"), "a", ttl=300, wait=0):
            assert proxy.accepted


async def test_rejection_by_one_host_is_reported_although_another_is_down(shared_postgres: Postgres) -> None:
    with pytest.raises(StoreRejected, match="nobody"):
        await connect(f"postgresql://nobody@127.0.0.1:1,127.0.0.1:{shared_postgres.port},127.0.0.1:2/postgres")


async def test_unknown_option_is_named(postgres: str) -> None:
    with pytest.raises(StoreRejected, match=r"pool_size.*remove that option"):
        await connect(f"{postgres}?pool_size=5")


async def test_connect_timeout_limits_an_attempt(shared_postgres: Postgres) -> None:
    async with Proxy(shared_postgres, raw=True) as proxy:
        proxy.black_hole()
        with pytest.raises(StoreError, match="in time"):
            await connect(f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres?connect_timeout=0.1")
        assert proxy.accepted == 1  # otherwise, the store would have tried a spare connection


@pytest.mark.parametrize("option", ["ssl=require", "sslmode=require", "ssl=true&sslmode=require"])
async def test_required_tls_fails_on_a_server_without_it(postgres: str, option: str) -> None:
    with pytest.raises(StoreError, match="SSL"):
        await connect(f"{postgres}?{option}")


async def test_certificate_is_verified_if_the_url_requires_it(
    make_postgres: Callable[..., Postgres], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, authority = make_postgres(), trustme.CA()
    server.enable_tls(authority.issue_cert("127.0.0.1"))

    await connect(f"{server.url}?ssl=require")
    monkeypatch.setenv("SSL_CERT_FILE", str(ca_file := tmp_path / "ca.pem"))
    for option in "ssl=true", "sslmode=verify-full&sslrootcert=system":
        trustme.CA().cert_pem.write_to_path(ca_file)
        with pytest.raises(StoreError, match="certificate"):
            await connect(f"{server.url}?{option}")
        authority.cert_pem.write_to_path(ca_file)
        await connect(f"{server.url}?{option}")


@pytest.mark.parametrize(
    "option",
    [
        "channel_binding=require",
        "gssencmode=require",
        "require_auth=scram-sha-256",
        "ssl=require&sslmode=disable",
        "ssl=true&sslmode=prefer",
        "sslrootcert=system&sslmode=require",
        "connect_timeout=soon",
        "max_connections=2",
        "max_connections=many",
    ],
)
def test_option_that_cannot_be_honoured_raises(option: str) -> None:
    with pytest.raises(ConfigurationError, match=option.partition("=")[0]) as caught:
        PostgresStore(f"postgresql://app:hunter2@host/app?{option}")
    assert "hunter2" not in str(caught.value)


def test_unencoded_password_raises_without_being_shown() -> None:
    with pytest.raises(ConfigurationError, match="%2F") as caught:
        PostgresStore("postgresql://app:hunter2/x@host/app")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("address", ["?host=127.0.0.1&port={}", "127.0.0.1:{}?sslmode=prefer"])
@pytest.mark.parametrize("source", ["dbname", "PGDATABASE"])
async def test_url_without_a_path_uses_the_database_that_is_named_elsewhere(
    shared_postgres: Postgres, postgres: str, monkeypatch: pytest.MonkeyPatch, address: str, source: str
) -> None:
    url, database = f"postgresql://postgres@{address.format(shared_postgres.port)}", postgres.rpartition("/")[2]
    if source == "dbname":
        url += f"&dbname={database}"
    else:
        monkeypatch.setenv(source, database)
    async with FencedLock(postgres, "a"):
        assert await PostgresStore(url).holder("a", timeout=TIMEOUT)
