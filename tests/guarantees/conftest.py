"""Fixtures for the tests of docs/stores/guarantees.md. Each test has real servers and two instances, `a` and `b`."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, aclosing, asynccontextmanager
from functools import cache

import pytest

pytest.register_assert_rewrite("guarantees.checks")

from guarantees.deployments import Deployment, Instance, deploy  # noqa: E402


@pytest.fixture(scope="module")
def environment() -> dict[str, str]:
    return {}


@pytest.fixture(scope="module")
def deployments(environment: dict[str, str]) -> Iterator[Callable[[str], Deployment]]:
    with ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(deploy(kind, environment)))


@pytest.fixture
def deployment(kind: str, deployments: Callable[[str], Deployment]) -> Deployment:
    """Return the servers, which all tests in a module share."""
    return deployments(kind)


@pytest.fixture
def name(deployment: Deployment) -> str:
    return deployment.new_name()


@asynccontextmanager
async def connected(deployment: Deployment) -> AsyncIterator[Instance]:
    await deployment.prepare()
    async with deployment.network() as network, aclosing(Instance(deployment, network)) as instance:
        term = await instance.acquire(deployment.new_name())
        await term.release()
        yield instance


@pytest.fixture
async def a(deployment: Deployment) -> AsyncIterator[Instance]:
    async with connected(deployment) as instance:
        yield instance


@pytest.fixture
async def b(deployment: Deployment) -> AsyncIterator[Instance]:
    async with connected(deployment) as instance:
        yield instance
