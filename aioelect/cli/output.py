"""Messages and tables."""

import sys
from collections.abc import Iterable, Sequence

import click
from rich.console import Console
from rich.table import Column, Table


def warn(message: object) -> None:
    """Print a line on stderr."""
    click.echo(f"aioelect: {message}", err=True)


def print_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table, with a dash for None. Nothing is cut off, and in a pipe nothing is wrapped."""
    table = Table(*(Column(header.upper(), overflow="fold") for header in headers), box=None, pad_edge=False)
    for row in rows:
        table.add_row(*("-" if cell is None else str(cell) for cell in row))
    Console(markup=False, emoji=False, width=None if sys.stdout.isatty() else 10_000).print(table)
