"""The consumers of docs/guides/consumers.md that use redis-py directly."""

import asyncio
from typing import Any, cast

import pytest
from redis.asyncio import Redis

from aioelect import Elector, Term
from support.commands import PATIENCE, Command, Shell
from support.guides import read_block
from support.servers import Server
from support.wait import eventually

pytestmark = pytest.mark.full

ORDERS = [b"%d" % number for number in range(30)]

# The first attempt at order 5 never ends. With FAULT=block, it blocks the event loop until its term has expired.
HANDLER = """
    import os, time, redis
    with redis.Redis.from_url(os.environ["REDIS_URL"]) as client:
        if order[b"number"] == b"5" and client.set("stuck", 1, nx=True):
            if os.environ["FAULT"] == "block":
                time.sleep(term.remaining() + 0.1)
                print("checking the expired term", flush=True)
                term.check()
            await asyncio.Event().wait()
        client.rpush("done", order[b"number"])
"""


class Billing:
    """Instances of the printed program, and their stream."""

    def __init__(self, shell: Shell, server: Server) -> None:
        self._shell = shell
        self._server = server

    def add_orders(self) -> list[bytes]:
        return [self._server.call("XADD", "orders", "*", "number", number) for number in ORDERS]

    def start(self, fault: str = "hang") -> Command:
        replacements = {
            "redis://localhost": self._server.url,
            '"billing")\n    with': '"billing", ttl=5, shutdown_timeout=0.5)\n    with',
            '\n    print("billing", order, "with token", term.token, flush=True)': HANDLER,
        }
        code = read_block("consumers.md", "# billing.py", replacements)
        return self._shell.python("-c", code, FAULT=fault)

    async def start_two(self, fault: str = "hang") -> Command:
        """Start a leader and a follower. Return the leader, which is in the middle of an order."""
        leader = self.start(fault)
        await eventually(lambda: self._server.call("EXISTS", "stuck"), PATIENCE)
        follower = self.start()
        await eventually(lambda: self._server.call("EXISTS", "aioelect:{billing}:queue") or follower.out, PATIENCE)
        return leader

    async def has_handled(self, orders: list[bytes]) -> None:
        """Wait until exactly these orders have been handled, and none is pending."""
        await eventually(lambda: set(self._server.call("LRANGE", "done", 0, -1)) == set(orders), PATIENCE)
        await eventually(lambda: not self._server.call("XPENDING", "orders", "billing")[0], PATIENCE)


@pytest.fixture
def billing(shell: Shell, server: Server) -> Billing:
    return Billing(shell, server)


async def test_deleted_lock_loses_no_entry(billing: Billing, server: Server) -> None:
    billing.add_orders()
    leader = await billing.start_two()
    assert server.call("DEL", "aioelect:{billing}")
    await leader.says("is lost")
    await billing.has_handled(ORDERS)


async def test_shutdown_that_outlasts_its_timeout_loses_no_entry(billing: Billing) -> None:
    billing.add_orders()
    leader = await billing.start_two()
    leader.process.terminate()
    assert await leader.exited() == 0
    assert "within shutdown_timeout" in leader.out
    await billing.has_handled(ORDERS)


async def test_killed_leader_loses_no_entry(billing: Billing) -> None:
    billing.add_orders()
    leader = await billing.start_two()
    leader.process.kill()
    await billing.has_handled(ORDERS)


async def test_handler_that_raises_lease_lost_loses_no_entry(billing: Billing) -> None:
    billing.add_orders()
    leader = await billing.start_two("block")
    await leader.says("checking the expired term")
    await billing.has_handled(ORDERS)


async def test_entry_that_a_previous_leader_takes_late_is_handled(billing: Billing, server: Server) -> None:
    instance = billing.start()
    await instance.says("waiting for orders")
    server.call("XADD", "orders", "*", "number", "0")
    await billing.has_handled([b"0"])
    # In a script, the entry is taken before the leader's blocked read can get it.
    take = """
        redis.call("XADD", KEYS[1], "*", "number", "1")
        return redis.call("XREADGROUP", "GROUP", "billing", "leader", "STREAMS", KEYS[1], ">")
    """
    assert server.call("EVAL", take, 1, "orders")
    await billing.has_handled([b"0", b"1"])


@pytest.mark.parametrize("server_version", ["redis-6.2", "redis-8.8"])
async def test_trimmed_entry_is_logged_and_blocks_no_other(billing: Billing, server: Server) -> None:
    first, *_ = billing.add_orders()
    server.call("SET", "stuck", "nobody")
    server.call("XGROUP", "CREATE", "orders", "billing", "0")
    server.call("XREADGROUP", "GROUP", "billing", "leader", "COUNT", 2, "STREAMS", "orders", ">")
    assert server.call("XTRIM", "orders", "MAXLEN", len(ORDERS) - 1) == 1
    await billing.start().says(f"order {first.decode()} was trimmed")
    await billing.has_handled(ORDERS[1:])


async def test_entry_that_is_not_text_reaches_the_handler(billing: Billing, server: Server) -> None:
    server.call("XADD", "orders", "*", "number", b"\xff")
    billing.start()
    await billing.has_handled([b"\xff"])


@pytest.mark.parametrize(("advice", "lost"), [(False, [b"5"]), (True, [])], ids=["BLPOP", "BLMOVE"])
async def test_list_loses_the_message_in_progress_only_without_a_processing_list(
    server: Server, redis: Redis, advice: bool, lost: list[bytes]
) -> None:
    done: list[bytes] = []
    interrupted: list[bytes] = []
    client: Any = redis

    async def take() -> bytes | None:
        if advice:
            order = await client.lindex("processing", 0) or await client.blmove("orders", "processing", 1)
        else:
            _, order = await client.blpop("orders", 1) or (None, None)
        return cast(bytes | None, order)

    async def work(term: Term) -> None:
        while not term.stopping:
            if order := await take():
                if order == b"5" and not interrupted:
                    interrupted.append(order)
                    term.resign()
                    await asyncio.Event().wait()
                done.append(order)
                await client.lrem("processing", 1, order)

    server.call("RPUSH", "orders", *ORDERS)
    first, second = (Elector(redis, "billing", shutdown_timeout=0.1) for _ in range(2))
    async with first.running(work), second.running(work):
        await eventually(lambda: ORDERS[-1] in done and not server.call("EXISTS", "processing"), PATIENCE)
    assert interrupted
    assert done == [order for order in ORDERS if order not in lost]
