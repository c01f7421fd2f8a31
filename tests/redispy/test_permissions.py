"""The ACL rule that the migration guide gives for the drop-in class."""

import html
import re
from collections.abc import Callable
from pathlib import Path

from redis.asyncio import Redis

from aioelect.redispy import Lock
from support.servers import Server

DOCS = Path(__file__).parents[2] / "docs"


async def test_documented_acl_rule_is_sufficient(own_server: Server, connect: Callable[..., Redis]) -> None:
    rule = re.findall("ACL SETUSER aioelect on .+", (DOCS / "stores/redis.md").read_text())[0]
    (row,) = re.findall(r"\| ACLs \|.+", (DOCS / "guides/migrating.md").read_text())
    additions = re.findall("[~+][^`<]+", html.unescape(row))
    own_server.call(*" ".join([rule, *additions]).split())
    redis = connect(own_server, username="aioelect", password="PASSWORD")
    async with Lock(redis, "orders:7", timeout=60) as lock:
        assert await lock.extend(10)
        assert await lock.owned()
        assert await lock.locked()
    assert not own_server.call("EXISTS", "orders:7")
