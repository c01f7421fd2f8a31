"""The options that several commands share."""

import asyncio
import functools
import re
from collections.abc import Awaitable, Callable

import click

from aioelect.cli.address import open_store
from aioelect.stores import SqliteStore
from aioelect.stores._urls import DEFAULT_PREFIX

_UNITS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}

store_option = click.option(
    "--store",
    "url",
    metavar="URL",
    envvar="AIOELECT_STORE",
    default="redis://localhost",
    help="The URL of the store. If it has a password, set AIOELECT_STORE instead.",
)
prefix_option = click.option(
    "--prefix", default=DEFAULT_PREFIX, help="The prefix of the keys; in PostgreSQL, the schema."
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")


def duration(text: str) -> float:
    """Parse a duration, and return seconds."""
    if found := re.fullmatch(r"(\d+(?:\.\d+)?)([smhd]?)", text):
        return float(found[1]) * _UNITS[found[2]]
    raise click.BadParameter(f"expected a duration such as 0.5, 15s, 2m, 1h or 1d, not {text!r}")


def with_store(function: Callable[..., Awaitable[int | None]], *, create: bool = False) -> Callable[..., int | None]:
    """Run an async command in an event loop, with the store of `--store` and `--prefix` as its first argument.

    Without `create`, a missing SQLite file is an error, since a wrong path would look like a store without locks.
    """

    async def main(url: str, prefix: str, options: dict[str, object]) -> int | None:
        async with open_store(url, prefix) as store:
            if not create and isinstance(store, SqliteStore) and not store.path.exists():
                raise click.ClickException(f"{store.path} does not exist: check the path in the store's URL")
            return await function(store, **options)

    @store_option
    @prefix_option
    @functools.wraps(function)
    def command(url: str, prefix: str, **options: object) -> int | None:
        return asyncio.run(main(url, prefix, options))

    return command
