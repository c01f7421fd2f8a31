"""`aioelect release`."""

import click

from aioelect import ConfigurationError
from aioelect.cli.options import with_store
from aioelect.stores import ForceReleaseStore, Store

_TIMEOUT = 10.0


@click.command()
@click.argument("name")
@click.option("--token", type=int, required=True, help="The holder's token, from `aioelect show`.")
@with_store
async def release(store: Store, name: str, token: int) -> None:
    """Take a lock away from its holder. Not every store supports this.

    A holder that is still alive notices at its next renewal. Until then two may work at once, so prefer step-down.
    """
    if not isinstance(store, ForceReleaseStore):
        message = f"{type(store).__name__} can't take a lock away: stop its holder, or use step-down for a leader"
        raise ConfigurationError(message, name=name, reason="store")
    if not await store.force_release(name, token, timeout=_TIMEOUT):
        raise click.ClickException(f"nobody holds {name!r} with token {token}: look again with `aioelect show`")
    click.echo(f"released {name!r}")
