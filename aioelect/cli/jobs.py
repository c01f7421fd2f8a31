"""`aioelect jobs`."""

import dataclasses
import json
from datetime import datetime

import click

from aioelect.cli.options import json_option, with_store
from aioelect.cli.output import print_table
from aioelect.scheduler import JobStatus, Scheduler
from aioelect.stores import Store


@click.command()
@click.argument("name")
@click.option("--run", "job", metavar="JOB", help="Ask for an extra run of this job now, without waiting for it.")
@json_option
@with_store
async def jobs(store: Store, name: str, job: str | None, as_json: bool) -> None:
    """Show the jobs of the scheduler NAME, and how they went."""
    scheduler = Scheduler(store, name)
    if job is not None:
        await scheduler.request_run(job)
        click.echo(json.dumps({"requested": job}) if as_json else f"requested a run of {job!r}")
        return
    statuses = await scheduler.status()
    if not statuses:
        raise click.ClickException(f"this store has no jobs of a scheduler named {name!r}")
    if as_json:
        fields = {job: _as_json(status) for job, status in statuses.items()}
        click.echo(json.dumps(fields, default=datetime.isoformat))
    else:
        _print_jobs(statuses)


def _as_json(status: JobStatus) -> dict[str, object]:
    return dataclasses.asdict(status) | {"last_run": status.last_run and dataclasses.asdict(status.last_run)}


def _print_jobs(statuses: dict[str, JobStatus]) -> None:
    rows, errors = [], []
    for job, status in statuses.items():
        last = status.last_run
        outcome = last.outcome if last else None
        took = None if last is None or last.duration is None else f"{last.duration:.1f} s"
        rows.append(
            (job, _format(status.next_run), status.running_on, _format(last.started if last else None), took, outcome)
        )
        if status.retrying:
            errors.append(f"{job}: retrying after {status.retrying}")
        elif error := last.error if last else status.problem:
            errors.append(f"{job}: {error}")
    print_table(["job", "next run (UTC)", "running on", "last run (UTC)", "took", "outcome"], rows)
    if errors:
        click.echo("\n" + "\n".join(errors))


def _format(time: datetime | None) -> str | None:
    return f"{time:%Y-%m-%d %H:%M:%S}" if time else None
