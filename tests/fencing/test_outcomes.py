"""If a guarded session's block returns, its rows are stored. If it raises anything but CommitInDoubt, they are not."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import pytest
from sqlalchemy import create_engine, event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker
from sqlalchemy.orm.exc import FlushError
from sqlalchemy.util import await_only

from aioelect import FencedLock, NotHeld, UsageError, blocking
from aioelect.fencing import PostgresGuard, add_fence_table
from aioelect.stores import MemoryStore

Action = Callable[[Session], object]
Place = tuple[str, int]  # the block or an event, and which of its calls is meant

DRIVERS = [
    "async sqlite+aiosqlite",
    "blocking sqlite+pysqlite",
    pytest.param("async postgresql+asyncpg", marks=pytest.mark.full),
    pytest.param("async postgresql+psycopg", marks=pytest.mark.full),
    pytest.param("blocking postgresql+psycopg", marks=pytest.mark.full),
]
PLACES = [
    ("block", 1),
    ("before_commit", 1),
    ("before_flush", 1),
    ("after_flush", 1),
    ("before_flush", 2),
    ("after_flush", 2),
]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "entries"
    name: Mapped[str] = mapped_column(primary_key=True)


add_fence_table(Base.metadata)


class Database:
    """Runs a synchronous block in the async or the blocking guard. `session.info["release"]()` ends its term."""

    def __init__(self, url: str, *, is_async: bool) -> None:
        self.engine = create_engine(url.replace("aiosqlite", "pysqlite").replace("asyncpg", "psycopg"))
        self._async_engine = create_async_engine(url) if is_async else None
        Base.metadata.create_all(self.engine)

    async def run_guarded(self, block: Action) -> None:
        if self._async_engine is None:
            await asyncio.to_thread(self._run_blocking, block)
            return
        term = await FencedLock(MemoryStore(), "a", ttl=600).acquire()
        sessions = async_sessionmaker(self._async_engine, info={"release": lambda: await_only(term.release())})
        try:
            async with PostgresGuard(sessions).transaction(term) as session:
                await session.run_sync(block)
        finally:
            await term.release()

    def stored(self) -> set[str]:
        with Session(self.engine) as session:
            return set(session.scalars(select(Row.name)))

    async def aclose(self) -> None:
        self.engine.dispose()
        if self._async_engine:
            await self._async_engine.dispose()

    def _run_blocking(self, block: Action) -> None:
        term = blocking.FencedLock(MemoryStore(), "a", ttl=600).acquire()
        sessions = sessionmaker(self.engine, info={"release": term.release})
        try:
            with blocking.PostgresGuard(sessions).transaction(term) as session:
                block(session)
        finally:
            term.release()


@pytest.fixture(params=DRIVERS)
async def database(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Database]:
    guard, scheme = request.param.split()
    if scheme.startswith("sqlite"):
        url = f"{scheme}:///{tmp_path}/shop.db"
    else:
        url = scheme + request.getfixturevalue("postgres").removeprefix("postgresql")
    database = Database(url, is_async=guard == "async")
    yield database
    await database.aclose()


class Payment:
    """A block whose commit takes two flushes, because a listener adds an audit row. It runs an action in one place."""

    def __init__(self, place: Place, action: Action) -> None:
        self.calls = Counter[str]()
        self.has_acted = False
        self._place = place
        self._action = action

    def __call__(self, session: Session) -> None:
        event.listen(session, "after_flush", lambda *_: session.add(Row(name="audit")), once=True)
        for name in "before_commit", "before_flush", "after_flush":
            event.listen(session, name, partial(self._reach, name))
        session.execute(text("INSERT INTO entries VALUES ('order')"))
        session.add(Row(name="payment"))
        self._reach("block", session)

    def _reach(self, name: str, session: Session, *_: object) -> None:
        self.calls[name] += 1
        if (name, self.calls[name]) == self._place:
            self._action(session)
            self.has_acted = True


def do_nothing(session: Session) -> None:
    pass


def use_a_savepoint(session: Session) -> None:
    with session.begin_nested():
        session.connection().exec_driver_sql("SELECT 1")


def catch_an_error_in_a_savepoint(session: Session) -> None:
    with pytest.raises(IntegrityError), session.connection().begin_nested():
        session.connection().exec_driver_sql("INSERT INTO entries VALUES ('order')")


def catch_an_error(session: Session) -> None:
    # On SQLite, only some errors end the transaction, such as a full disk.
    insert = "INSERT OR ROLLBACK" if session.get_bind().dialect.name == "sqlite" else "INSERT"
    with pytest.raises(IntegrityError):
        session.connection().exec_driver_sql(f"{insert} INTO entries VALUES ('order')")


def roll_back_in_sql(session: Session) -> None:
    session.connection().exec_driver_sql("ROLLBACK")


def end_the_term(session: Session) -> None:
    session.info["release"]()


ABORTED = DBAPIError, "transaction is aborted"
ROLLED_BACK = UsageError, "rolled back inside"
RELEASED = NotHeld, "has been released"

ERRORS: dict[Action, dict[str, tuple[type[Exception], str]]] = {
    do_nothing: {},
    use_a_savepoint: {},
    catch_an_error_in_a_savepoint: {},
    catch_an_error: {"postgresql": ABORTED, "sqlite": ROLLED_BACK},
    roll_back_in_sql: {"postgresql": ROLLED_BACK, "sqlite": ROLLED_BACK},
    end_the_term: {"postgresql": RELEASED, "sqlite": RELEASED},
}


@pytest.mark.parametrize("action", ERRORS)
@pytest.mark.parametrize("place", PLACES, ids=lambda place: f"{place[0]} {place[1]}")
async def test_rows_are_stored_if_and_only_if_the_block_returns(
    database: Database, place: Place, action: Action
) -> None:
    payment = Payment(place, action)
    error = ERRORS[action].get(database.engine.name)
    with pytest.raises(error[0], match=error[1]) if error else nullcontext():
        await database.run_guarded(payment)
    assert payment.has_acted
    assert database.stored() == (set() if error else {"order", "payment", "audit"})


@pytest.mark.parametrize("action", [do_nothing, use_a_savepoint])
async def test_listeners_run_as_often_as_without_a_guard(database: Database, action: Action) -> None:
    guarded, plain = (Payment(("after_flush", 2), action) for _ in range(2))
    await database.run_guarded(guarded)
    with sessionmaker(database.engine).begin() as session:
        session.execute(text("DELETE FROM entries"))
        plain(session)
    assert guarded.calls == plain.calls


@pytest.mark.parametrize("change", ["update", "delete"])
async def test_term_is_checked_after_the_flush_of_any_change_by_a_listener(database: Database, change: str) -> None:
    def change_the_row(session: Session, _: object) -> None:
        if change == "update":
            row.name = "changed"
        else:
            session.delete(row)
        event.listen(session, "after_flush", lambda *_: end_the_term(session))

    def block(session: Session) -> None:
        session.add_all([row, Row(name="order")])
        event.listen(session, "after_flush_postexec", change_the_row, once=True)

    row = Row(name="payment")
    with pytest.raises(NotHeld, match="has been released"):
        await database.run_guarded(block)
    assert not database.stored()


async def test_listener_that_keeps_adding_rows_is_stopped_as_without_a_guard(database: Database) -> None:
    def add_a_row(session: Session, *_: object) -> None:
        rows.append(Row(name=str(len(rows))))
        session.add(rows[-1])

    def block(session: Session) -> None:
        session.add(Row(name="payment"))
        event.listen(session, "after_flush", add_a_row)

    rows: list[Row] = []
    with pytest.raises(FlushError):
        await database.run_guarded(block)
    assert len(rows) == 100
    assert not database.stored()
