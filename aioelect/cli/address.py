"""From a URL to a store."""

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, cast
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.connection import parse_url
from redis.asyncio.sentinel import Sentinel
from redis.exceptions import RedisClusterException, RedisError

from aioelect import ConfigurationError, aclose, stores
from aioelect.cli.passwords import masked

DEFAULT_PREFIX = "aioelect"

_REDIS_SCHEMES = ("redis", "rediss", "unix", "redis+sentinel", "rediss+sentinel", "redis+cluster", "rediss+cluster")
_SENTINEL_PORT = 26379
_ETCD_PORT = 2379


@asynccontextmanager
async def open_store(url: str, prefix: str = DEFAULT_PREFIX) -> AsyncIterator[stores.Store]:
    """Yield the store at a URL, and close its connections afterwards."""
    async with AsyncExitStack() as stack:
        store: stores.Store
        if url.partition("://")[0] in _REDIS_SCHEMES:
            store = stores.RedisStore(await stack.enter_async_context(open_redis(url)), prefix=prefix)
        else:
            try:
                store = _other_store(url, prefix)
            except ImportError as error:
                raise _refuse(url, error) from None
        stack.push_async_callback(aclose, store)
        yield store


@asynccontextmanager
async def open_redis(url: str) -> AsyncIterator[Redis | RedisCluster]:
    """Yield a client for the Redis at a URL, and close it afterwards."""
    try:
        _redis_client(masked(url))  # first, so that the error can't quote part of a password
    except (ValueError, TypeError, RedisError, RedisClusterException) as error:
        raise _refuse(url, error) from None
    try:
        redis = _redis_client(url)
    except (ValueError, TypeError):
        raise _refuse(url, "in a password, write / as %2F, # as %23, ? as %3F and @ as %40") from None
    try:
        yield redis
    finally:
        await redis.aclose()


def _other_store(url: str, prefix: str) -> stores.Store:
    scheme, _, place = url.partition("://")
    match scheme:
        case "postgres" | "postgresql":
            return stores.PostgresStore(url, schema=prefix)
        case "etcd" | "etcds":
            return _etcd_store("https" if scheme == "etcds" else "http", place, prefix)
        case "kubernetes" if prefix == DEFAULT_PREFIX:
            return stores.KubernetesStore(namespace=place or None)
        case "kubernetes":
            raise _refuse(url, "Kubernetes has no --prefix")
    raise _refuse(url, f"its scheme must be one of {', '.join(_REDIS_SCHEMES)}, postgresql, etcd, etcds, kubernetes")


def _etcd_store(scheme: str, place: str, prefix: str) -> stores.Store:
    login, _, hosts = place.rpartition("@")
    user, _, password = map(unquote, login.partition(":"))
    members = [host if re.search(r":\d+$", host) else f"{host}:{_ETCD_PORT}" for host in hosts.rstrip("/").split(",")]
    urls = [f"{scheme}://{member}" for member in members]
    return stores.EtcdStore(urls, user=user or None, password=password or None, prefix=prefix)


def _redis_client(url: str) -> Redis | RedisCluster:
    parts = urlsplit(url)
    if parts.scheme not in _REDIS_SCHEMES:
        raise ValueError("this command works only on Redis")
    scheme, _, topology = parts.scheme.partition("+")
    path = "" if scheme == "unix" else parts.path.strip("/")
    service, _, database = path.partition("/") if topology == "sentinel" else ("", "", path)
    if database and not database.isdecimal():  # redis-py would silently use database 0
        raise ValueError(f"{database!r} is not the number of a database")
    if topology == "cluster":
        return RedisCluster.from_url(url.replace("+cluster", "", 1))
    client = _sentinel_client(parts, service, database) if topology == "sentinel" else Redis.from_url(url)
    client.connection_pool.make_connection()  # type: ignore[no-untyped-call,unused-ignore]  # checks the options
    return client


def _sentinel_client(url: SplitResult, service: str, database: str) -> Redis:
    """Return a client of the master. The sentinels get the options that begin with `ssl_` or `sentinel_`."""
    login, at, hosts = url.netloc.rpartition("@")
    places = [urlsplit(f"//{host}") for host in hosts.split(",")]
    if not service or not all(place.hostname for place in places):
        raise ValueError("expected redis+sentinel://HOST[:PORT],.../SERVICE[/DB]")
    query = parse_qsl(url.query)
    for_master = {key: value for key, value in query if not key.startswith("sentinel_")}
    for_sentinels = {
        key.removeprefix("sentinel_"): value for key, value in query if key.startswith(("ssl_", "sentinel_"))
    }

    def parse(place: str, options: dict[str, str]) -> dict[str, Any]:
        return {**parse_url(f"redis://{place}?{urlencode(options)}"), "ssl": url.scheme.startswith("rediss")}

    addresses = [(str(place.hostname), place.port or _SENTINEL_PORT) for place in places]
    sentinel = Sentinel(addresses, sentinel_kwargs=parse("", for_sentinels))  # type: ignore[no-untyped-call,unused-ignore]
    return cast("Redis", sentinel.master_for(unquote(service), **parse(f"{login}{at}/{database}", for_master)))


def _refuse(url: str, why: object) -> ConfigurationError:
    return ConfigurationError(f"can't use {masked(url)}: {why}", reason="store")
