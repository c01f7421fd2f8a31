"""PLACEHOLDER."""

from aioelect._core.store import Store


def store_for(client: object, prefix: str) -> Store:
    raise NotImplementedError("the Redis store is being written")


def stores_of(client: object) -> list[Store]:
    return []
