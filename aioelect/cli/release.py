"""`aioelect release`. No store gives an owner value away, so this reads the key, and works only on Redis."""

import asyncio
import secrets

import click
from redis.exceptions import RedisClusterException, RedisError

from aioelect.cli.address import open_redis, open_store
from aioelect.cli.options import prefix_option, store_option
from aioelect.stores import Claim
from aioelect.stores.redis.keys import Layout

_TIMEOUT = 10.0


@click.command()
@click.argument("name")
@click.option("--token", type=int, required=True, help="The holder's token, from `aioelect show`.")
@store_option
@prefix_option
def release(name: str, token: int, url: str, prefix: str) -> None:
    """Take a lock in Redis away from its holder.

    A holder that is still alive notices at its next renewal. Until then two may work at once, so prefer step-down.
    """
    asyncio.run(_release(name, token, url, prefix))
    click.echo(f"released {name!r}")


async def _release(name: str, token: int, url: str, prefix: str) -> None:
    async with open_redis(url) as redis, open_store(url, prefix) as store:
        # The owner is read before the token, so it can't be that of a later holder.
        try:
            async with asyncio.timeout(_TIMEOUT):
                value = await redis.get(Layout(prefix).keys(name).lock)
        except (RedisError, RedisClusterException, OSError) as error:
            raise click.ClickException(f"reading {name!r} failed with {type(error).__name__}") from None
        holder = await store.holder(name, timeout=_TIMEOUT)
        if isinstance(value, bytes) and holder and holder.identity and holder.token == token:
            owner = value.decode().partition(" ")[0]
            claim = Claim(name, owner, _TIMEOUT, holder.identity, secrets.token_hex(8), holder.metadata)
            if await store.release(claim, timeout=_TIMEOUT):
                return
    raise click.ClickException(f"nobody holds {name!r} with token {token}: look again with `aioelect show`")
