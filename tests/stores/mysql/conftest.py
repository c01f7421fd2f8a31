"""Each test gets a new database, on each version of MySQL and MariaDB."""

from collections.abc import AsyncIterator, Callable

import pytest

from aioelect.stores import MysqlStore
from support.mysql import Mysql, execute
from support.programs import MYSQL_VERSIONS
from support.proxy import Proxy


@pytest.fixture(params=MYSQL_VERSIONS)
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def mysql(version: str, mysql_servers: Callable[[str], Mysql]) -> Mysql:
    return mysql_servers(version)


@pytest.fixture
def url(mysql: Mysql) -> str:
    """The URL of a new database that has the tables."""
    url = mysql.database()
    execute(url, *MysqlStore(url).ddl)
    return url


@pytest.fixture
async def proxy(mysql: Mysql) -> AsyncIterator[Proxy]:
    async with Proxy(mysql, raw=True) as proxy:
        yield proxy


@pytest.fixture
def proxied(url: str, mysql: Mysql, proxy: Proxy) -> str:
    """The same database as `url`, through the proxy."""
    return url.replace(f":{mysql.port}/", f":{proxy.port}/")
