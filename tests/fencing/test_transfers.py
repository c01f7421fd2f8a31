"""Transfers between two accounts in both directions, under two locks, while locks are lost and requests fail."""

import asyncio

import asyncpg
import pytest

from aioelect import FencedLock, LeaseLost, StaleToken, Term
from aioelect.fencing import PostgresGuard
from aioelect.testing import Faults, MemoryStore
from support.postgres import execute

ROUNDS = 3


class Instance:
    """One instance of a bank's service, which always transfers the same amount in the same direction."""

    def __init__(self, store: MemoryStore, pool: asyncpg.Pool, source: str, target: str, amount: int) -> None:
        self.store, self.network = store, Faults(store)
        self.guard = PostgresGuard[asyncpg.Connection](pool)
        self.source, self.target, self.amount = source, target, amount

    async def run(self) -> None:
        self.network.delay(self.amount / 10_000)
        for _ in range(ROUNDS):
            with pytest.raises(LeaseLost):
                await self.transfer(fault="loss")
            with pytest.raises(StaleToken):
                await self.transfer(fault="freeze")
            self.network.fail_next(request="acquire")
            await self.transfer()

    async def transfer(self, fault: str | None = None) -> None:
        """Read and then overwrite the balances, which is correct only if no other transaction runs in between."""
        async with FencedLock(self.network, "a", ttl=600) as a, FencedLock(self.network, "b", ttl=600) as b:
            source, target = (a, b) if self.source == "a" else (b, a)
            if fault == "freeze":
                await self.freeze(a, b)
            async with self.guard.transaction(source, target) as connection:
                update = "UPDATE accounts SET balance = $2 WHERE name = $1"
                balances = dict(await connection.fetch("SELECT name, balance FROM accounts"))
                await connection.execute(update, self.source, balances[self.source] - self.amount)
                if fault == "loss":
                    await self.network.lose(target)
                await connection.execute(update, self.target, balances[self.target] + self.amount)

    async def freeze(self, *terms: Term) -> None:
        """Lose the locks without noticing it, and continue only after a newer holder of one lock has written."""
        for term in terms:
            self.network.fail_next(request="renew")
            await self.network.lose(term)
        async with FencedLock(self.store, self.target, ttl=600) as newer, self.guard.transaction(newer):
            pass


async def test_transfers_in_both_directions_lose_no_update(stocked: str) -> None:
    execute(stocked, "CREATE TABLE accounts AS SELECT unnest('{a,b}'::text[]) AS name, 1000 AS balance")
    store = MemoryStore()
    async with asyncpg.create_pool(stocked, min_size=0) as pool, asyncio.TaskGroup() as group:
        for source, target, amount in ("a", "b", 1), ("b", "a", 3), ("a", "b", 10), ("b", "a", 30):
            group.create_task(Instance(store, pool, source, target, amount).run())
    assert dict(execute(stocked, "SELECT * FROM accounts")) == {"a": 1000 + 22 * ROUNDS, "b": 1000 - 22 * ROUNDS}
