"""The server settings that `diagnose()` reports."""

from collections.abc import Callable

import psycopg
import pytest

from aioelect.stores import AdvisoryStore, PostgresStore
from support.pgbouncer import pgbouncer
from support.postgres import Postgres, execute
from support.wait import eventually

TIMEOUT = 20


async def severities(store: PostgresStore | AdvisoryStore) -> dict[str, str]:
    return {finding.check: finding.severity for finding in await store.diagnose(timeout=TIMEOUT)}


async def test_diagnosis_creates_no_schema(postgres: str) -> None:
    assert await severities(PostgresStore(postgres)) == {
        "persistence": "warning",
        "replicas": "note",
        "connections": "ok",
    }
    assert execute(postgres, "SELECT to_regnamespace('aioelect')") == [(None,)]


@pytest.mark.parametrize(("store_class", "severity"), [(PostgresStore, "note"), (AdvisoryStore, "error")])
async def test_pooler_is_reported(
    postgres: str, store_class: type[PostgresStore | AdvisoryStore], severity: str
) -> None:
    with pgbouncer(postgres, 1) as url:
        assert (await severities(store_class(url)))["pooler"] == severity


async def test_role_without_privileges_sees_the_state_of_the_server(make_postgres: Callable[..., Postgres]) -> None:
    async def replication_is_synchronous() -> bool:
        return (await severities(store))["replicas"] == "ok"

    server = make_postgres(fsync="on", max_connections=7)
    execute(server.url, "CREATE USER app")
    store = PostgresStore(server.url, user="app")
    with psycopg.connect(server.url, replication="true", autocommit=True):  # The server counts this as a standby.
        persistence, replicas, connections = await store.diagnose(timeout=TIMEOUT)
        assert (persistence.severity, connections.severity) == ("ok", "warning")
        assert "asynchronous" in replicas.message
        execute(server.url, "ALTER SYSTEM SET synchronous_standby_names = '*'")
        execute(server.url, "SELECT pg_reload_conf()")
        await eventually(replication_is_synchronous, TIMEOUT)
