"""The jobs of the Django guide, under gunicorn or `run_jobs`, with PostgreSQL and Django's SMTP backend."""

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
from support.postgres import end_sessions, execute, sessions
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
EXPORT_WITH_A_POOL = """
import time
from concurrent.futures import ThreadPoolExecutor

@scheduler.job(1e8, immediately=True)
def export(run):
    with ThreadPoolExecutor() as pool:
        for page in range(int(os.environ["PAGES"])):
            if run.term.stopping:
                raise RuntimeError("interrupted")
            pool.submit(time.sleep, 0.01).result()
            print("exported page", page, flush=True)

@scheduler.job(1e8, immediately=True)
def keep_a_pool_busy(run):  # Python would wait for this pool before it calls an atexit handler
    with ThreadPoolExecutor() as pool:
        while not run.term.stopping:
            print("the pool is busy", flush=True)
            pool.submit(time.sleep, 1).result()
"""
# One of these functions replaces count_users, so that all runs use the same thread. A run waits for the file "go".
QUERIES = """
import time
from pathlib import Path
import django.db
from asgiref.sync import async_to_sync

def report(count):
    print("found", count, "invoices", flush=True)
    while not Path("go").exists():
        time.sleep(0.01)

def plain():
    report(Invoice.objects.count())

def with_async_to_sync():
    report(async_to_sync(Invoice.objects.acount)())

def with_cleanup():
    try:
        plain()
    finally:
        {cleanup}

async def with_to_thread(run):
    await run.term.to_thread(with_cleanup)

async def without_orm():
    pass

scheduler.remove("count_users")
scheduler.job(0.1, name="query")({function})
"""
KEEP_CONNECTIONS = {"CONN_MAX_AGE": 600}
POOL_CONNECTIONS = {"OPTIONS": {"pool": True}, "CONN_HEALTH_CHECKS": True}
WAYS_TO_QUERY = ["plain", "with_async_to_sync", "with_to_thread"]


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


@pytest.mark.parametrize(("command", "module"), [("manage.py run_jobs", "shop/jobs.py"), ("run_jobs.py", "app.py")])
async def test_run_with_a_thread_pool_is_repeated_after_sigterm(
    command: str, module: str, project: Path, shell: Shell, server: Server
) -> None:
    with (project / module).open("a") as jobs:
        jobs.write(EXPORT_WITH_A_POOL)
    old = shell.start(sys.executable, *command.split(), PAGES="1000000")
    await old.says("exported page")
    await old.says("the pool is busy")
    old.process.terminate()
    await eventually(lambda: old.process.poll() is not None, PATIENCE)
    assert old.process.returncode == 0

    new = shell.start(sys.executable, *command.split(), PAGES="3")
    scheduler = Scheduler(server.url, "shop")
    (run,) = await eventually(lambda: scheduler.history("export"), PATIENCE)
    assert run.outcome == "succeeded", run.error
    assert re.findall(r"exported page (\d)", new.out) == ["0", "1", "2"]


def start_queries(shell: Shell, project: Path, function: str, database: object) -> Command:
    """Start `run_jobs` with one of the functions of `QUERIES`, and with further settings for the database."""
    (cleanup,) = re.findall(r"call `(\S+)` in its `finally` clause", (GUIDES / "locks.md").read_text())
    add_settings(project, f"DATABASES['default'] |= {database}")
    with (project / "shop/jobs.py").open("a") as jobs:
        jobs.write(QUERIES.format(function=function, cleanup=cleanup))
    return shell.start(sys.executable, "manage.py", "run_jobs")


async def errors_of_runs(server: Server) -> set[str | None]:
    """Wait for three runs of the job "query", and return their errors."""
    scheduler = Scheduler(server.url, "shop")

    async def has_run_three_times() -> bool:
        return "query" in await scheduler.list_jobs() and len(await scheduler.history("query")) >= 3

    await eventually(has_run_three_times, PATIENCE)
    return {run.error for run in await scheduler.history("query")}


@pytest.mark.parametrize("function", WAYS_TO_QUERY)
async def test_run_leaves_no_connection(
    function: str, project: Path, shell: Shell, server: Server, postgres: str
) -> None:
    jobs = start_queries(shell, project, function, KEEP_CONNECTIONS)
    await jobs.says("found 0 invoices")
    await Scheduler(server.url, "shop").pause("query")
    assert sessions(postgres)
    (project / "go").touch()
    await eventually(lambda: not sessions(postgres), PATIENCE)
    assert jobs.process.poll() is None


@pytest.mark.parametrize(
    ("function", "database"),
    [*((function, KEEP_CONNECTIONS) for function in WAYS_TO_QUERY), ("plain", POOL_CONNECTIONS)],
    ids=[*WAYS_TO_QUERY, "pool"],
)
async def test_no_run_fails_after_the_server_has_ended_its_connections(
    function: str, database: object, project: Path, shell: Shell, server: Server, postgres: str
) -> None:
    jobs = start_queries(shell, project, function, database)
    await jobs.says("found 0 invoices")
    end_sessions(postgres)
    (project / "go").touch()
    assert await errors_of_runs(server) == {None}


async def test_async_job_without_the_orm_runs_under_the_middleware(project: Path, shell: Shell, server: Server) -> None:
    start_queries(shell, project, "without_orm", KEEP_CONNECTIONS)
    assert await errors_of_runs(server) == {None}
