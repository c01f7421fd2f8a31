"""Looks up the names given on the command line. If a name is unknown, the error suggests the closest match."""

import difflib
import shlex
from collections.abc import Iterable, Sequence

import click

from aioelect import StoreRejected
from aioelect._cli.inventory import list_names, permits_of
from aioelect.scheduler import JobStatus, Scheduler, list_schedulers
from aioelect.stores.abc import Store


async def find_jobs(store: Store, scheduler: str) -> dict[str, JobStatus]:
    """Return the status of a scheduler's jobs. Raise ClickException if the scheduler has none."""
    return await Scheduler(store, scheduler).status(await _find_names(store, scheduler))


async def find_job(store: Store, scheduler: str, job: str) -> JobStatus:
    """Return the status of a job. Raise ClickException if there is no such job.

    The other jobs are not read. That could take so long that `cancel` would find a later run than the operator saw.
    """
    jobs = await _find_names(store, scheduler)
    if job in jobs:
        return (await Scheduler(store, scheduler).status([job]))[job]
    advice = _suggest(job, jobs) or f"List its jobs with {command('job', 'status', scheduler)}."
    raise click.ClickException(f"the scheduler {scheduler!r} has no job named {job!r}. {advice}")


async def known_locks(store: Store) -> Sequence[str]:
    """Return the names of the locks that are held, or none if the store can't or won't list them."""
    try:
        return await list_names(store)
    except StoreRejected:
        return ()


async def not_held(store: Store, name: str) -> click.ClickException:
    """Return the error for a lock that is not held."""
    others = set(await known_locks(store)) - {name}
    permits = permits_of(name, others)
    if permits:
        return click.ClickException(f"{name!r} is a semaphore. Name one of its permits, such as {min(permits)!r}.")
    advice = _suggest(name, others) or "List the locks with `aioelect ls`, and the jobs with `aioelect job status`."
    return click.ClickException(f"{name!r} is not held. {advice}")


def command(*arguments: str) -> str:
    """Format an aioelect command for a message, so that it can be pasted into a shell."""
    return f"`aioelect {shlex.join(arguments)}`"


async def _find_names(store: Store, scheduler: str) -> list[str]:
    if jobs := await Scheduler(store, scheduler).list_jobs():
        return jobs
    others = set(await list_schedulers(store)) - {scheduler}
    fallback = "Check --store and --prefix, or list the schedulers with `aioelect job status`."
    advice = _suggest(scheduler, others) or fallback
    raise click.ClickException(f"no jobs were found for a scheduler named {scheduler!r}. {advice}")


def _suggest(name: str, known: Iterable[str]) -> str | None:
    matches = difflib.get_close_matches(name, known, n=1)
    return f"Did you mean {matches[0]!r}?" if matches else None
