"""A pod that writes a stock figure under a lock. It does all it can: it renews, and checks just before it writes."""

import asyncio
import sqlite3
import sys
from contextlib import closing

from aioelect import FencedLock, LeaseLost
from aioelect.cli.address import open_store
from aioelect.cli.demo.processes import report, run


async def main(url: str, name: str, ttl: float, think: float, database: str, sql: str, qty: int) -> None:
    """Take the lock, think, check and write."""
    try:
        async with open_store(url) as store, FencedLock(store, name, ttl=ttl, wait=30 * ttl) as term:
            report("holds", f"holds the lock, with token {term.token}")
            await asyncio.sleep(think)
            term.check()
            report("checked", f"check() passed, about to write qty = {qty}")
            sys.stdin.readline()  # lets the demo place its SIGSTOP exactly here
            with closing(sqlite3.connect(database)) as stock, stock:
                rows = stock.execute(sql, {"qty": qty, "token": term.token}).rowcount
            report("wrote", f"writes qty = {qty}: {'1 row' if rows else '0 rows'} changed")
    except LeaseLost:
        report("lost", "LeaseLost: only now does it learn that the lock is gone")


if __name__ == "__main__":
    run(main)
