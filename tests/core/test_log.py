"""The application's logging configuration can't break aioelect, or hide where a message comes from."""

import asyncio
import io
import logging
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from aioelect import Elector, FencedLock, Partitions, StoreUnavailable
from aioelect.testing import Faults, MemoryStore, virtual_time
from support.shop import Shop, fail, from_midnight
from support.virtual import forever, is_held

PASSWORD = "open sesame"


def read_request_id(_: logging.LogRecord) -> bool:
    raise LookupError("there is no request")


def read_request_id_from_starlette(record: logging.LogRecord) -> bool:
    from starlette_context import context

    record.request_id = context["X-Request-ID"]
    return True


@pytest.fixture(params=["filter", "handler", pytest.param("starlette-context", marks=pytest.mark.full)])
def broken_logging(
    request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture, log_failures: list[str]
) -> Iterator[None]:
    """Make every message raise an exception in a handler of the root logger."""
    caplog.set_level(logging.DEBUG, "aioelect")
    handler = logging.Handler()  # its `emit()` raises NotImplementedError
    if request.param != "handler":
        handler.addFilter(read_request_id if request.param == "filter" else read_request_id_from_starlette)
    logging.getLogger().addHandler(handler)
    yield
    logging.getLogger().removeHandler(handler)
    assert log_failures
    log_failures.clear()


@pytest.mark.usefixtures("broken_logging")
@pytest.mark.parametrize("kind", ["elector", "partitions"])
@virtual_time
async def test_work_that_raises_is_restarted_although_logging_fails(kind: str) -> None:
    async def work(_: object) -> None:
        starts.append(True)
        await (fail() if len(starts) == 1 else forever())

    starts: list[bool] = []
    store = MemoryStore()
    service = Elector(store, "a") if kind == "elector" else Partitions(store, "a", count=1)
    async with service.running(work):
        await asyncio.sleep(60)
        assert service.health().leading
    assert len(starts) == 2


@pytest.mark.usefixtures("broken_logging")
@from_midnight
async def test_schedulers_recover_from_an_outage_although_logging_fails() -> None:
    shop = Shop()
    network = Faults(shop.store)
    async with shop.instance(network).running(), shop.instance(Faults(network)).running():
        await asyncio.sleep(150)
        network.partition()
        await asyncio.sleep(20)
        network.heal()
        await asyncio.sleep(180)
    assert shop.dues == [100, 200, 300]


@pytest.mark.usefixtures("broken_logging")
@from_midnight
async def test_message_that_cannot_be_logged_is_printed_with_both_exceptions(
    capsys: pytest.CaptureFixture[str],
) -> None:
    await Shop(fail).run_for(150)
    printed = capsys.readouterr().err
    assert "failed, giving up" in printed
    assert "ValueError: no paper" in printed
    assert "in read_request_id" in printed or "NotImplementedError" in printed


@pytest.mark.usefixtures("broken_logging")
@virtual_time
async def test_lock_is_released_although_stderr_is_closed_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    sys.stderr.close()
    store = MemoryStore()
    async with FencedLock(store, "a"):
        assert await is_held(store)
    assert not await is_held(store)


@virtual_time
async def test_argument_whose_str_raises_is_not_printed_with_its_repr(
    log_failures: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    class Unprintable(StoreUnavailable):
        def __str__(self) -> str:
            raise AttributeError("no response")

    faults = Faults(MemoryStore())
    faults.fail_next(error=Unprintable(PASSWORD))
    async with FencedLock(faults, "a") as term:
        assert term.is_valid
    printed = capsys.readouterr().err
    assert "AttributeError: no response" in printed
    assert PASSWORD not in printed
    log_failures.clear()


@virtual_time
async def test_formatter_that_fails_does_not_print_the_repr_of_an_exception(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class Discreet(StoreUnavailable):
        def __str__(self) -> str:
            return "no response"

    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(request_id)s %(message)s"))
    monkeypatch.setattr(logging.getLogger("aioelect"), "handlers", [handler])
    faults = Faults(MemoryStore())
    faults.fail_next(error=Discreet(PASSWORD))
    async with FencedLock(faults, "a"):
        pass
    printed = capsys.readouterr().err
    assert "--- Logging error ---" in printed and "no response" in printed
    assert PASSWORD not in printed


@virtual_time
async def test_listener_that_raises_is_not_logged_with_its_repr(caplog: pytest.LogCaptureFixture) -> None:
    def notify(password: str, _: object) -> None:
        raise OSError

    async with FencedLock(MemoryStore(), "a", listeners=[partial(notify, PASSWORD)]):
        pass
    assert "in notify" in caplog.text
    assert PASSWORD not in caplog.text


@virtual_time
async def test_record_keeps_its_origin_and_its_exception(caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(ValueError, match="no paper") as caught:
        await Elector(MemoryStore(), "a").run(fail)
    (record,) = caplog.records
    assert (record.name, record.funcName) == ("aioelect", "log_event")
    assert record.msg in Path(record.pathname).read_text().splitlines()[record.lineno - 1]
    assert record.exc_info and record.exc_info[1] is caught.value
