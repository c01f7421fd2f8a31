"""Sentinels that start no failover themselves, so that a test decides which master they name, and when."""

from collections.abc import Callable

from redis.asyncio import Sentinel

from aioelect.stores import RedisStore
from support.proxy import Proxy
from support.servers import Server


def lone_sentinels(make_server: Callable[..., Server], *masters: Server) -> tuple[list[Server], RedisStore]:
    """Start a sentinel for each master, and create a store that lists them in that order. They never fail over."""
    sentinels = [make_server(mode="sentinel") for _ in masters]
    for one, master in zip(sentinels, masters, strict=True):
        monitor(one, master)
    return sentinels, RedisStore(Sentinel([("127.0.0.1", one.port) for one in sentinels]).master_for("main"))


def store_behind(proxy: Proxy) -> RedisStore:
    return RedisStore(Sentinel([("127.0.0.1", proxy.port)]).master_for("main"))


def monitor(sentinel: Server, master: Server) -> None:
    sentinel.call("SENTINEL", "MONITOR", "main", "127.0.0.1", master.port, 9)


def announce(sentinel: Server, master: Server, *, epoch: int) -> None:
    """Tell the sentinel about a failover, as another sentinel would."""
    hello = f"127.0.0.1,1,{'a' * 40},{epoch},main,127.0.0.1,{master.port},{epoch}"
    sentinel.call("PUBLISH", "__sentinel__:hello", hello)
