"""examples/telegram_bot.py with the real aiogram, as Telegram sees it."""

import asyncio
import signal
from collections.abc import AsyncIterator

import pytest
from aiohttp import web

from support.commands import Command, Shell
from support.servers import Server, free_port
from support.wait import eventually

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

START_TIME = 240  # importing aiogram takes several seconds of CPU time, which a busy machine may be short of
CHAT = {"id": 1, "type": "private"}
TEXTS = ["one", "two", "three", "four"]


def failure(status: int) -> web.Response:
    parameters = {"retry_after": 1} if status == 429 else {}
    body = {"ok": False, "error_code": status, "description": "refused", "parameters": parameters}
    return web.json_response(body, status=status)


class Telegram:
    """A stand-in for the Bot API. Like the real one, it repeats an update until a request has a higher offset."""

    def __init__(self, shell: Shell) -> None:
        self.port = free_port()
        self.answers: list[tuple[int, str]] = []  # the PID of the instance, and the text that it has answered
        self.may_confirm = asyncio.Event()  # the reply to the answer to "two" is held back until this is set
        self.failing_answers: dict[str, int] = {}  # the status of the first attempt to answer each of these texts
        self.failing_polls: dict[int, int] = {}  # the status of the first request with each of these offsets
        self._unconfirmed = dict(enumerate(TEXTS, 1))
        self._shell = shell
        app = web.Application()
        app.router.add_post("/{bot}/getUpdates", self._get_updates)
        app.router.add_post("/{bot}/sendMessage", self._send_message)
        self.runner = web.AppRunner(app, shutdown_timeout=0.1)

    def start_instance(self, ttl: float = 60, edits: dict[str, str] | None = None) -> Command:
        url = f"http://127.0.0.1:{self.port}"
        return self._shell.edited_example(
            "telegram_bot.py", edits or {}, BOT_TOKEN="1:secret", TELEGRAM_URL=url, TTL=str(ttl)
        )

    async def has_answered(self, text: str) -> None:
        await eventually(lambda: any(answered == text for _, answered in self.answers), START_TIME)

    async def _get_updates(self, request: web.Request) -> web.Response:
        form = await request.post()
        offset, limit = int(str(form.get("offset", 0))), int(str(form.get("limit", 100)))
        if offset in self.failing_polls:
            return failure(self.failing_polls.pop(offset))
        self._unconfirmed = {number: text for number, text in self._unconfirmed.items() if number >= offset}
        updates = [
            {"update_id": number, "message": {"message_id": number, "date": 1, "chat": CHAT, "text": text}}
            for number, text in self._unconfirmed.items()
        ]
        if not updates:
            await asyncio.sleep(int(str(form.get("timeout", 0))))
        return web.json_response({"ok": True, "result": updates[:limit]})

    async def _send_message(self, request: web.Request) -> web.Response:
        _, pid, *_, text = str((await request.post())["text"]).split()
        if text in self.failing_answers:
            return failure(self.failing_answers.pop(text))
        self.answers.append((int(pid), text))
        if text == "two":
            await self.may_confirm.wait()
        return web.json_response({"ok": True, "result": {"message_id": 1, "date": 1, "chat": CHAT}})


@pytest.fixture
async def telegram(shell: Shell) -> AsyncIterator[Telegram]:
    telegram = Telegram(shell)
    await telegram.runner.setup()
    await web.TCPSite(telegram.runner, "127.0.0.1", telegram.port).start()
    yield telegram
    await telegram.runner.cleanup()


async def test_deploy_stops_the_process_and_each_message_is_answered_once(telegram: Telegram) -> None:
    first = telegram.start_instance()
    await telegram.has_answered("two")
    first.process.terminate()
    await first.says("stopping")
    telegram.may_confirm.set()
    assert await first.exited() == 0

    second = telegram.start_instance()
    await telegram.has_answered("four")
    old, new = first.process.pid, second.process.pid
    assert telegram.answers == [(old, "one"), (old, "two"), (new, "three"), (new, "four")]


async def test_instance_stops_answering_when_its_lock_is_lost(telegram: Telegram, server: Server) -> None:
    instance = telegram.start_instance(ttl=6)
    await telegram.has_answered("two")
    (lock,) = server.call("KEYS", "aioelect:{example-bot}")
    server.call("SET", lock, "another holder")
    await instance.says("is lost")
    telegram.may_confirm.set()
    instance.process.send_signal(signal.SIGINT)
    assert await instance.exited() == 0
    assert [text for _, text in telegram.answers] == ["one", "two"]


async def test_failing_handler_does_not_block_later_messages(telegram: Telegram) -> None:
    telegram.failing_answers = {"two": 403}
    instance = telegram.start_instance()
    await telegram.has_answered("four")
    assert "update 2 has failed" in instance.err
    assert [text for _, text in telegram.answers] == ["one", "three", "four"]


GUARDED_HANDLER = """
import sqlite3, time
from aioelect import StaleToken
from aioelect.fencing import SqliteGuard
guard = SqliteGuard(sqlite3.connect("bot.db"))
faulty = ["three"]

@dispatcher.message()
async def echo(message: Message, term: Term) -> None:
    if message.text in faulty:
        faulty.clear()
        {fault}
    with guard.transaction(term):
        pass
"""
FAULTS = {
    # This token is above the current term's, and below that of the next one.
    "StaleToken": "with guard.transaction(term.token + 1, resource=term.resource): pass",
    "in a group": "raise ExceptionGroup('in a group', [StaleToken('a newer holder has written')])",
    "is lost": "time.sleep(term.remaining() + 0.1)",
}


@pytest.mark.parametrize("error", FAULTS)
async def test_update_that_a_guard_refuses_is_handled_in_the_next_term(telegram: Telegram, error: str) -> None:
    header = "\n@dispatcher.message()\nasync def echo(message: Message) -> None:\n"
    telegram.may_confirm.set()
    instance = telegram.start_instance(6, {header: GUARDED_HANDLER.format(fault=FAULTS[error])})
    await telegram.has_answered("four")
    assert error in instance.err
    assert [text for _, text in telegram.answers] == TEXTS


async def test_temporary_errors_of_telegram_neither_lose_nor_repeat_an_answer(telegram: Telegram) -> None:
    telegram.failing_answers = {"one": 429}
    telegram.failing_polls = {3: 502, 4: 429}
    telegram.may_confirm.set()
    instance = telegram.start_instance()
    await telegram.has_answered("four")
    assert instance.err.count("rate limit delays") == 2
    assert not telegram.failing_answers and not telegram.failing_polls
    assert [text for _, text in telegram.answers] == TEXTS
