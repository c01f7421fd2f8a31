"""A pytest plugin that gives redis-py's own tests of its Lock a server, and another class to test.

`scripts/redispy_tests.py` runs them with it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from importlib.metadata import version
from typing import Any

import pytest
import redis.asyncio.lock as lock_module
from redis.asyncio import Redis

import aioelect
from aioelect.redispy import Lock
from support.servers import Server

_CLOCK = "it replaces the clock that redis-py's Lock polls by; this one is woken"
_NO_END = "it wants a key without an end; here a crash never locks a name for ever"
_RUNS_OUT = "it wants the lock to run out while it is held; here it is renewed"
_BASE = "it replaces parts of redis-py's Lock that are not used here"

LEFT_OUT = {
    "test_blocking_timeout": _CLOCK,
    "test_acquire_sleep_overrides_constructor_sleep": _CLOCK,
    "test_blocking_timeout_sleep_overrides_constructor_sleep": _CLOCK,
    "test_lock": _NO_END,
    "test_lock_token": _NO_END,
    "test_lock_token_thread_local_false": _NO_END,
    "test_extend_lock_zero_additional_time_replace_ttl_raises_error": _NO_END,
    "test_extend_lock_zero_timeout_without_replace_raises_error": _NO_END,
    "test_reacquire_lock_zero_timeout_keeps_lock": _NO_END,
}
if version("redis") < "8":  # later ones measure it by a clock of their own
    LEFT_OUT["test_high_sleep_small_blocking_timeout"] = (
        "it wants a wait to end at once if no second try fits in; this one is woken"
    )
ONLY_WITHOUT_RENEWAL = {"test_context_manager_not_raise_on_release_lock_not_owned_error": _RUNS_OUT}


def pytest_addoption(parser: pytest.Parser) -> None:
    """Which of the two meanings of `timeout` is tested."""
    parser.addoption("--renew", choices=("yes", "no"), default="yes")


def pytest_configure(config: pytest.Config) -> None:
    """Put the class where the tests take theirs from."""
    config.addinivalue_line("markers", "onlynoncluster: redis-py's")
    lock: Any = Lock if config.getoption("--renew") == "yes" else partial(Lock, renew=False)
    setattr(lock_module, "Lock", lock)  # noqa: B010 - to a type checker it is a class


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Skip those that can't pass, each with its reason."""
    left_out = LEFT_OUT | (ONLY_WITHOUT_RENEWAL if config.getoption("--renew") == "yes" else {})
    for item in items:
        if reason := left_out.get(item.name.partition("[")[0]):
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session")
def _server() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.fixture
async def create_redis(_server: Server) -> AsyncIterator[Callable[..., Awaitable[Redis]]]:
    """Make clients, as redis-py's fixture of this name does."""
    made: list[Redis] = []

    async def create(**options: Any) -> Redis:
        made.append(_server.client(**options))
        return made[-1]

    yield create
    for client in made:
        await client.flushdb()
        await aioelect.aclose(client)
        await client.aclose()


@pytest.fixture
async def r(create_redis: Callable[..., Awaitable[Redis]]) -> Redis:
    """A client."""
    return await create_redis()
