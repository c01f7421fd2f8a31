"""URLs and options, above all those for TLS."""

import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

from aioelect import ConfigurationError, FencedLock, StoreError, StoreRejected
from aioelect.stores import MysqlStore
from support.mysql import MARIADB, Mysql, execute

TIMEOUT = 10


@pytest.fixture(scope="module", params=[pytest.param(v, marks=pytest.mark.full) for v in (MARIADB, "mysql-9.6")])
def secure(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """The URL of a server whose user needs TLS, and the folder with its CA. Its certificate is for "localhost"."""
    folder, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    trustme.CA().cert_pem.write_to_path(folder / "other.pem")
    authority.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(pem := folder / "server.pem")
    with Mysql(request.param, ssl_cert=pem, ssl_key=pem) as server:
        execute(
            server.url,
            "CREATE USER tls@localhost IDENTIFIED BY 'pw' REQUIRE SSL",
            "GRANT ALL ON app.* TO tls@localhost",
        )
        yield f"mysql+pymysql://tls:pw@{{}}:{server.port}/app?charset=utf8mb4&", folder


@pytest.mark.parametrize(
    ("host", "options"),
    [
        ("localhost", "ssl_ca=ca.pem"),
        ("localhost", "ssl_ca=ca.pem&ssl_verify_cert=true&ssl_verify_identity=true"),
        ("127.0.0.1", "ssl_ca=ca.pem&ssl_check_hostname=false"),
        ("127.0.0.1", "ssl_ca=ca.pem&ssl-mode=VERIFY_CA"),
        ("127.0.0.1", "ssl_mode=REQUIRED"),
    ],
)
async def test_tls_works(secure: tuple[str, Path], host: str, options: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(secure[1])
    async with FencedLock(MysqlStore(secure[0].format(host) + options), "a", wait=TIMEOUT) as term:
        await term.renew()


@pytest.mark.parametrize(
    ("host", "options", "problem"),
    [
        ("127.0.0.1", "ssl_ca=ca.pem", "certificate was rejected"),
        ("localhost", "ssl_ca=other.pem", "certificate was rejected"),
        ("localhost", "ssl_ca=other.pem&ssl_mode=REQUIRED", "certificate was rejected"),
        ("localhost", "ssl=true", "certificate was rejected"),
        ("localhost", "ssl_ca=missing.pem", "certificate file"),
        ("localhost", "", "requires TLS"),
    ],
)
async def test_failed_tls_is_explained(
    secure: tuple[str, Path], host: str, options: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(secure[1])
    with pytest.raises(StoreRejected, match=problem):
        await MysqlStore(secure[0].format(host) + options).names(timeout=TIMEOUT)


@pytest.mark.full
async def test_server_without_tls_is_not_used_in_plain_text() -> None:
    # Since 11.4, MariaDB generates a certificate and offers TLS by default.
    with Mysql(MARIADB, ssl="OFF") as server, pytest.raises(StoreError, match="TLS"):
        await MysqlStore(server.url + "?ssl_mode=REQUIRED").names(timeout=TIMEOUT)


async def test_unix_socket_works(mysql_servers: Callable[[str], Mysql]) -> None:
    store = MysqlStore(f"mysql://root@/app?unix_socket={mysql_servers(MARIADB).folder}/socket")
    assert not await store.names(timeout=TIMEOUT)


@pytest.mark.parametrize(
    ("rest", "advice"),
    [
        ("secret@host", "DATABASE"),
        ("secret/x@host/app", "percent-encoded"),
        ("12/secret@host", "percent-encoded"),
        ("secret@host/app?auth_plugin=secret", "'auth_plugin'"),
        ("secret@host/app?ssl_crl=revoked.pem", "'ssl_crl'"),
        ("secret@host/app?ssl_mode=PREFERRED", "'ssl_mode'"),
        ("secret@host/app?ssl_ca=ca.pem&ssl_disabled=true", "'ssl_disabled'"),
        ("secret@host/app?ssl_mode=REQUIRED&ssl_verify_identity=true", "contradicts"),
        ("secret@host/app?ssl_mode=VERIFY_CA&ssl_mode=DISABLED", "twice"),
        ("secret@host/app?ssl_key=key.pem", "ssl_cert"),
    ],
)
def test_invalid_url_is_explained_without_its_password(rest: str, advice: str) -> None:
    with pytest.raises(ConfigurationError, match=advice) as caught:
        MysqlStore(f"mysql://user:{rest}")
    assert "secret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("option", ["prefix", "typo", "client_flag", "ssl"])
def test_invalid_argument_is_named(option: str) -> None:
    with pytest.raises(ConfigurationError, match=option):
        MysqlStore("mysql://host/app?ssl=true", **{option: "a; b"})
