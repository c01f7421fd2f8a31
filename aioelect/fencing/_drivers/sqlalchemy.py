"""The `Driver` for SQLAlchemy 2."""

from sqlalchemy.exc import DBAPIError

from aioelect.fencing._drivers.base import CONNECTION_FAILURE, Connect


def connector(target: object) -> Connect | None:
    from aioelect.fencing._drivers import sqlalchemy_async  # noqa: PLC0415 - needs greenlet, which is optional

    return sqlalchemy_async.connector(target)


def sqlstate(error: BaseException) -> str | None:
    if not isinstance(error, DBAPIError):
        return None
    if error.connection_invalidated:
        return CONNECTION_FAILURE
    # The DB-API has no standard attribute for the SQLSTATE. psycopg2 uses `pgcode`, and sqlite3 has no SQLSTATE.
    return getattr(error.orig, "sqlstate", None) or getattr(error.orig, "pgcode", None)
