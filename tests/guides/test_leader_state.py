"""The advice in docs/guides/elections.md for a route that uses state which the leader's work loads."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest
from fastapi import FastAPI, HTTPException
from httpx import AsyncClient
from redis.asyncio import Redis

from aioelect import Elector, StaleToken, Term
from aioelect.fencing import RedisGuard
from support.asgi import serving
from support.commands import PATIENCE
from support.wait import eventually


@dataclass
class State:
    term: Term | None
    prices: dict[str, int]
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Shop:
    """An instance that keeps the price list in memory while it leads. The test decides when it loads the list."""

    def __init__(self, redis: Redis, *, compares_terms: bool = True) -> None:
        self.elector = Elector(redis, "prices", ttl=600, shutdown_timeout=0)
        self._guard = RedisGuard(redis)
        self._compares_terms = compares_terms
        self._may_load = asyncio.Semaphore(0)
        self._state = State(None, {})

    @asynccontextmanager
    async def leading(self) -> AsyncIterator[AsyncClient]:
        app = FastAPI()
        app.put("/prices/{article}")(self._set_price)
        async with self.elector.running(self._work), serving(app) as client:
            await self.elector.wait_elected()
            yield client

    async def finish_loading(self) -> None:
        self._may_load.release()
        await eventually(lambda: self._state.term == self.elector.term, PATIENCE)

    async def _work(self, term: Term) -> None:
        await self._may_load.acquire()
        saved = await self._guard.get(term, "prices")
        self._state = State(term, json.loads(saved or "{}"))
        await asyncio.Event().wait()

    async def _set_price(self, article: str, cents: int) -> None:
        term = self.elector.term
        assert term
        state = self._state
        if self._compares_terms and term != state.term:
            raise HTTPException(503, "the prices are being loaded")
        async with state.lock:
            prices = {**state.prices, article: cents}
            await self._guard.set(term, "prices", json.dumps(prices))
            state.prices = prices


async def hand_over_and_back(redis: Redis, *, compares_terms: bool) -> dict[str, int]:
    """Set a price before and after each of three leaders has loaded the list, and return the confirmed prices."""

    async def put(client: AsyncClient, article: str, cents: int) -> None:
        response = await client.put(f"/prices/{article}", params={"cents": cents})
        assert response.status_code in {200, 503}
        if response.is_success:
            confirmed[article] = cents

    confirmed: dict[str, int] = {}
    first = Shop(redis, compares_terms=compares_terms)
    second = Shop(redis, compares_terms=compares_terms)
    for number, shop in enumerate([first, second, first]):  # the last one still has the list of its earlier term
        async with shop.leading() as client:
            await put(client, f"early-{number}", 350)
            await shop.finish_loading()
            await put(client, f"late-{number}", 420)
    return confirmed


async def saved_prices(redis: Redis) -> dict[str, int]:
    return dict(json.loads(await redis.get("prices") or "{}"))


async def test_route_that_compares_terms_keeps_all_confirmed_prices(redis: Redis) -> None:
    confirmed = await hand_over_and_back(redis, compares_terms=True)
    assert await saved_prices(redis) == confirmed
    assert confirmed.keys() == {"late-0", "late-1", "late-2"}


async def test_route_that_only_checks_for_a_term_loses_confirmed_prices(redis: Redis) -> None:
    confirmed = await hand_over_and_back(redis, compares_terms=False)
    saved = await saved_prices(redis)
    assert confirmed.keys() - saved.keys() == {"early-1", "late-1"}


async def test_concurrent_requests_keep_each_others_prices(redis: Redis) -> None:
    prices = {f"tea-{number}": 350 for number in range(20)}
    shop = Shop(redis)
    async with shop.leading() as client:
        await shop.finish_loading()
        await asyncio.gather(*(client.put(f"/prices/{article}?cents=350") for article in prices))
    assert await saved_prices(redis) == prices


async def test_previous_leader_cannot_save_a_price_that_its_successor_has_not_loaded(redis: Redis) -> None:
    first = Shop(redis)
    second = Shop(redis)
    async with first.leading() as client:
        old_term = await first.elector.wait_elected()
        await first.finish_loading()
        await client.put("/prices/tea?cents=350")
    async with second.leading():
        await second.finish_loading()
        with pytest.raises(StaleToken):
            await RedisGuard(redis).set(old_term, "prices", json.dumps({"tea": 400}))  # a slow route's write
    assert await saved_prices(redis) == {"tea": 350}


async def test_only_a_common_first_key_keeps_the_previous_leader_from_adding_an_item(redis: Redis) -> None:
    guard = RedisGuard(redis)
    async with Elector(redis, "prices", ttl=600) as first:
        old_term = await first.wait_elected()
    async with Elector(redis, "prices", ttl=600) as second:
        await guard.run(await second.wait_elected(), "return redis.call('SMEMBERS', KEYS[1])", ["articles"])
        with pytest.raises(StaleToken):
            await guard.run(old_term, "redis.call('SET', KEYS[2], 350)", ["articles", "price:tea"])
        await guard.set(old_term, "price:cake", 420)
    assert await redis.mget("price:tea", "price:cake") == [None, b"420"]
