"""The jobs of the Django guide, under gunicorn, with PostgreSQL and Django's SMTP backend."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import django
import pytest

from aioelect import Scheduler
from support.commands import PATIENCE, Command, Shell
from support.django_project import add_settings, create_project, migrate, use_postgres
from support.guides import GUIDES
from support.postgres import execute
from support.servers import Server
from support.transcripts import read_outputs, wait_for_output
from support.wait import eventually

pytestmark = pytest.mark.full

ADDRESSES = [f"user{number:02}@example.com" for number in range(20)]
REFUSED = "gone@example.com"
UNDELIVERABLE = ["", "a@b@example.com", REFUSED]
ADD_USERS = """
INSERT INTO auth_user (username, email, password, first_name, last_name, is_superuser, is_staff, is_active, date_joined)
SELECT address, address, '', '', '', false, false, true, now() FROM unnest(%s::text[]) AS address
"""
WATCH_FOR_SHUTDOWN = """
import time

@scheduler.job(1e8, immediately=True)
def watch(run):
    print("watching", flush=True)
    while not run.term.stopping:
        time.sleep(0.01)
    print("the shutdown has begun", flush=True)
"""


class MailServer:
    """Speaks enough SMTP for Django. It confirms the tenth message only when `resume` is set."""

    def __init__(self) -> None:
        self.recipients: list[str] = []
        self.resume = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            writer.write(b"220 ready\r\n")
            async for line in reader:
                if line.upper() == b"DATA\r\n":
                    writer.write(b"354 continue\r\n")
                    message = await reader.readuntil(b"\r\n.\r\n")
                    self.recipients += re.findall(r"^To: (\S+)", message.decode(), re.MULTILINE)
                    if len(self.recipients) == 10:
                        await self.resume.wait()
                writer.write(b"550 unknown\r\n" if REFUSED.encode() in line else b"250 ok\r\n")


@pytest.fixture
def project(tmp_path: Path, postgres: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))  # for gunicorn's control socket
    create_project(tmp_path)
    use_postgres(tmp_path, postgres)
    migrate(tmp_path)
    return tmp_path


@pytest.fixture
async def mail(project: Path) -> AsyncIterator[MailServer]:
    mail = MailServer()
    with closing(await asyncio.start_server(mail.serve, "127.0.0.1", 0)) as listener:
        host, port = listener.sockets[0].getsockname()
        if django.VERSION >= (6, 1):  # a new project has MAILERS, which excludes the older settings
            mailer = {"BACKEND": "django.core.mail.backends.smtp.EmailBackend", "OPTIONS": {"host": host, "port": port}}
            add_settings(project, f"MAILERS['default'] = {mailer}")
        else:
            add_settings(project, f"EMAIL_HOST, EMAIL_PORT = {host!r}, {port}")
        yield mail


def start_gunicorn(shell: Shell, *options: str) -> Command:
    return shell.start(sys.executable, "-m", "gunicorn", "mysite.wsgi", "--bind=127.0.0.1:0", *options)


@pytest.mark.usefixtures("project")
async def test_workers_print_what_the_guide_shows(shell: Shell) -> None:
    (shown,) = read_outputs(GUIDES / "django.md", "$ gunicorn")
    await wait_for_output(start_gunicorn(shell, "--workers=3", "--log-level=warning"), shown.removesuffix("^C\n"))


@pytest.mark.parametrize("fault", ["deploy", "kill"])
async def test_interrupted_run_gives_each_user_one_invoice(
    fault: str, project: Path, mail: MailServer, shell: Shell, server: Server, postgres: str
) -> None:
    execute(postgres, ADD_USERS, [*UNDELIVERABLE, *ADDRESSES])
    with (project / "shop/jobs.py").open("a") as jobs:
        jobs.write(WATCH_FOR_SHUTDOWN)
    scheduler = Scheduler(server.url, "shop")

    async def has_job() -> bool:
        return "send_invoices" in await scheduler.list_jobs()

    old = start_gunicorn(shell)
    await old.says("watching")
    await eventually(has_job, PATIENCE)
    await scheduler.request_run("send_invoices")
    await eventually(lambda: len(mail.recipients) == 10, PATIENCE)

    if fault == "deploy":
        old.process.terminate()
        await old.says("the shutdown has begun")
    else:
        old.close()
        server.call("DEL", *server.call("KEYS", "aioelect:{*}"))  # instead of waiting for them to expire
    mail.resume.set()
    await eventually(lambda: old.process.poll() is not None, PATIENCE)
    assert len(mail.recipients) < len(ADDRESSES)

    start_gunicorn(shell)
    (run,) = await eventually(lambda: scheduler.history("send_invoices"), PATIENCE)
    assert run.outcome == "succeeded"
    invoices = execute(postgres, "SELECT email, sent FROM shop_invoice JOIN auth_user u ON u.id = user_id ORDER BY 1")
    assert invoices == [(address, address in ADDRESSES) for address in UNDELIVERABLE + ADDRESSES]
    unconfirmed = [mail.recipients[9]] if fault == "kill" else []
    assert sorted(mail.recipients) == sorted(ADDRESSES + unconfirmed)
