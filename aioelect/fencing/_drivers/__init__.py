"""A common interface for asyncpg, psycopg and SQLAlchemy. Only the library that is in use is imported."""

import importlib
from typing import cast

from aioelect.errors import ConfigurationError
from aioelect.fencing._drivers.base import Connect, Driver

_DRIVERS = {"asyncpg": "asyncpg", "psycopg": "psycopg", "psycopg_pool": "psycopg", "sqlalchemy": "sqlalchemy"}


def connector(target: object) -> Connect:
    """Return a function that borrows a connection from the user's pool, engine, session or connection."""
    if (driver := _driver_of(target)) and (connect := driver.connector(target)):
        return connect
    message = (  # the value is omitted because a URL may contain a password
        f"target is a {type(target).__name__}: pass an async sessionmaker, session, engine, pool or connection of "
        "SQLAlchemy, asyncpg or psycopg. For a sync session, use aioelect.blocking.PostgresGuard"
    )
    raise ConfigurationError(message, reason="target")


def sqlstate(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's error, or "" for any other error."""
    driver = _driver_of(error)
    return (driver.sqlstate(error) if driver else None) or ""


def _driver_of(value: object) -> Driver | None:
    for cls in type(value).__mro__:
        if name := _DRIVERS.get(cls.__module__.partition(".")[0]):
            return cast(Driver, importlib.import_module(f"{__name__}.{name}"))
    return None
