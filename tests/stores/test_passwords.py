"""No error contains a password, and no other host receives it."""

import re
import traceback
from collections.abc import Iterator
from contextlib import aclosing

import pytest
from aiohttp import test_utils, web
from hypothesis import given
from hypothesis import strategies as st

from aioelect import ConfigurationError, FencedLock, StoreRejected
from aioelect.stores import from_url
from support.programs import MYSQL_VERSIONS

PASSWORD = "hunter2"
FORMS = [
    "redis://{}prod",
    "rediss+cluster://{}prod:6379",
    "redis+sentinel://{}prod/main",
    "unix://{}/socket",
    "mysql://{}prod/app",
    "postgresql://{}prod/app",
]


def chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its causes, including those that `from None` hides."""
    while error:
        yield error
        error = error.__cause__ or error.__context__


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("login", [":#X@", ":X@X#X@", "/:X@", "me:1/X#@", "me:?X=X@", "me:1/X?X=X@", "me:X@X/X?X@"])
def test_password_that_would_change_the_host_is_rejected(form: str, login: str) -> None:
    with pytest.raises(ConfigurationError, match=r"%23|percent-encoded") as caught:
        from_url(form.format(login.replace("X", PASSWORD)))
    assert PASSWORD not in repr(list(chain(caught.value)))


@pytest.mark.parametrize("scheme", ["redis", "mysql", "postgresql", "etcd", "zookeeper", "consul"])
def test_password_without_a_host_is_rejected(scheme: str) -> None:
    with pytest.raises(ConfigurationError, match="@") as caught:
        from_url(f"{scheme}://me:{PASSWORD}")
    assert PASSWORD not in repr(list(chain(caught.value)))


@pytest.mark.parametrize(
    "url",
    [
        "redis://me@home:a@b@prod:6379?client_name=me@pod",
        "rediss://:pw@prod:6379?ssl_ca_certs=/etc/openssl@3/cert.pem",
        "redis+sentinel://prod:26379/main?sentinel_username=me@home",
        "unix:///run/redis@6379.sock",
        "mysql://me:a%23b@prod/app?ssl_ca=/etc/openssl@3/cert.pem",
        "postgresql://[::1]:5432/app?user=me@home&password=a@b",
    ],
)
def test_unambiguous_at_sign_is_accepted(url: str) -> None:
    from_url(url)


@given(st.sampled_from(["", "me", "/"]), st.lists(st.sampled_from([*"/?#@:[]%&=, 1\n℀", *[PASSWORD] * 5])).map("".join))
def test_no_error_or_repr_contains_a_part_of_the_password(user: str, password: str) -> None:
    for form in *FORMS, "etcd://{}prod", "zookeeper://{}prod", "consul://{}prod":
        try:
            shown = repr(from_url(form.format(f"{user}:{password}@")))
        except ConfigurationError as error:
            shown = repr(list(chain(error)))
        assert PASSWORD not in shown


async def test_postgres_takes_the_host_from_after_the_last_at_sign(postgres: str) -> None:
    async with aclosing(from_url(postgres.replace("@", ":a@[b]@"))) as store, FencedLock(store, "a", wait=20):
        pass


@pytest.fixture
def refused_url(kind: str, request: pytest.FixtureRequest) -> str:
    """The URL of a real server, with credentials that it rejects."""
    fixture = request.getfixturevalue
    match kind:
        case "redis":
            url = fixture("server").url
        case "postgres":
            url = fixture("postgres")
        case "mysql":
            url = fixture("mysql_servers")(next(iter(MYSQL_VERSIONS))).url
        case _:
            url = fixture("etcd").urls[0].replace("http", "etcd")
    return re.sub("//(.*@)?", f"//stranger:{PASSWORD}@", url)


@pytest.mark.full
@pytest.mark.parametrize("kind", ["redis", "postgres", "mysql", "etcd"])
async def test_failed_login_leaves_the_password_in_no_frame(refused_url: str) -> None:
    async with aclosing(from_url(refused_url)) as store:
        with pytest.raises(StoreRejected) as caught:
            await store.holder("a", timeout=20)
    del refused_url  # this frame is in the traceback too
    report = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
    assert PASSWORD not in "".join(report.format())


@pytest.mark.parametrize("start", ["etcd://me", "consul://"])
async def test_redirect_is_not_followed(start: str) -> None:
    paths = []

    async def redirect(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        return web.Response(status=307, headers={"Location": "/elsewhere"})

    async with (
        test_utils.RawTestServer(redirect) as server,
        aclosing(from_url(f"{start}:{PASSWORD}@127.0.0.1:{server.port}")) as store,
    ):
        with pytest.raises(StoreRejected, match="HTTP 307"):
            await store.holder("a", timeout=20)
    assert "/elsewhere" not in paths
