"""The TLS contexts that postgres.md and mysql.md recommend verify the server, and are loaded only once."""

import re
import ssl
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import trustme

from aioelect import FencedLock, StoreError, StoreRejected
from aioelect.stores import MysqlStore, PostgresStore
from support.guides import GUIDES
from support.mysql import MARIADB, Mysql
from support.postgres import Postgres
from support.proxy import Proxy

pytestmark = pytest.mark.full

TIMEOUT = 20
URLS = {
    "postgres": "postgresql://postgres@{}:{}/postgres?sslmode=verify-full&sslrootcert=system",
    "mysql": "mysql://root@{}:{}/app",
}


def printed_store(page: str, host: str, port: int, arguments: str = "") -> PostgresStore | MysqlStore:
    """Create a store as a page prints it, with further `arguments` for the context."""
    text = (GUIDES.parent / f"stores/{page}.md").read_text()
    (code,) = re.findall(r"`(\w+Store\(url, ssl=.+?)`", text)
    names = {"PostgresStore": PostgresStore, "MysqlStore": MysqlStore, "ssl": ssl, "url": URLS[page].format(host, port)}
    store: PostgresStore | MysqlStore = eval(code.replace("()", f"({arguments})"), names)  # noqa: S307
    return store


@pytest.fixture(scope="module", params=URLS)
def page(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture(autouse=True)
def system_file(authority: trustme.CA, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file with the system's authorities, which has only ours."""
    path = tmp_path / "system.pem"
    authority.cert_pem.write_to_path(path)
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    return path


@pytest.fixture(scope="module")
def secure(page: str, authority: trustme.CA) -> Iterator[Postgres | Mysql]:
    """A server with a certificate for "localhost". It also accepts connections without TLS."""
    certificate = authority.issue_cert("localhost")
    if page == "postgres":
        with Postgres() as postgres:
            postgres.enable_tls(certificate)
            yield postgres
    else:
        pem = certificate.private_key_and_cert_chain_pem
        with pem.tempfile() as path, Mysql(MARIADB, ssl_cert=path, ssl_key=path) as mysql:
            yield mysql


async def test_authority_of_the_system_is_accepted(page: str, secure: Postgres | Mysql, name: str) -> None:
    async with FencedLock(printed_store(page, "localhost", secure.port), name, wait=TIMEOUT) as term:
        await term.renew()


async def test_authority_in_a_bundle_is_accepted(page: str, secure: Postgres | Mysql, system_file: Path) -> None:
    bundle = system_file.rename(system_file.with_name("bundle.pem"))
    trustme.CA().cert_pem.write_to_path(system_file)
    store = printed_store(page, "localhost", secure.port, f"cafile='{bundle}'")
    assert await store.holder("free", timeout=TIMEOUT) is None


async def test_unknown_authority_is_rejected(page: str, secure: Postgres | Mysql, system_file: Path) -> None:
    trustme.CA().cert_pem.write_to_path(system_file)
    with pytest.raises(StoreRejected, match="unable to get local issuer"):
        await printed_store(page, "localhost", secure.port).holder("free", timeout=TIMEOUT)


async def test_wrong_host_name_is_rejected(page: str, secure: Postgres | Mysql) -> None:
    with pytest.raises(StoreRejected, match="mismatch"):
        await printed_store(page, "127.0.0.1", secure.port).holder("free", timeout=TIMEOUT)


async def test_server_without_tls_is_not_used(page: str) -> None:
    server = Postgres() if page == "postgres" else Mysql(MARIADB, ssl="OFF")
    with server, pytest.raises(StoreError, match=r"SSL|TLS"):
        await printed_store(page, "localhost", server.port).holder("free", timeout=TIMEOUT)


async def test_failed_connections_load_no_authorities(
    page: str, secure: Postgres | Mysql, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Proxy(secure, raw=True) as proxy:
        proxy.reply(times=None).cut()
        store = printed_store(page, "localhost", proxy.port)
        load = Mock()
        monkeypatch.setattr(ssl.SSLContext, "load_verify_locations", load)
        monkeypatch.setattr(ssl.SSLContext, "load_default_certs", load)
        with pytest.raises(StoreError):
            await store.holder("free", timeout=TIMEOUT)
        assert proxy.accepted
        load.assert_not_called()
