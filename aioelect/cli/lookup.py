"""Looks up the names given on the command line. If a name is unknown, the error suggests what was meant."""

import difflib
import shlex
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain

import click

from aioelect import StoreRejected
from aioelect._arguments import make_settings
from aioelect.cli.inventory import list_names, permits_of
from aioelect.scheduler import JobStatus, list_schedulers
from aioelect.scheduler._control import Control
from aioelect.stores import Store


async def find_jobs(store: Store, scheduler: str) -> dict[str, JobStatus]:
    """Return the status of a scheduler's jobs. Raise ClickException if the scheduler has none."""
    return await _control(store, scheduler).status(await _find_names(store, scheduler))


async def find_job(store: Store, scheduler: str, job: str) -> JobStatus:
    """Return the status of a job. Raise ClickException if there is no such job.

    The other jobs are not read. That could take so long that `cancel` would find a later run than the operator saw.
    """
    jobs = await _find_names(store, scheduler)
    if job in jobs:
        return (await _control(store, scheduler).status([job]))[job]
    match = _closest(job, jobs)
    advice = f"Did you mean {match!r}?" if match else f"List its jobs with {command('jobs', scheduler)}."
    raise click.ClickException(f"the scheduler {scheduler!r} has no job named {job!r}. {advice}")


async def not_held(store: Store, name: str) -> click.ClickException:
    """Return the error for a lock that is not held. The name may be misspelled, or belong to a job or a scheduler."""
    schedulers: dict[str, list[str]] = {}
    locks: list[str] = []
    with suppress(StoreRejected):  # suggestions are optional, and need permissions that this user may not have
        schedulers = await _job_names(store)
    with suppress(StoreRejected):
        locks = [lock for lock in await list_names(store) if lock != name]

    if permits := permits_of(name, locks):
        return click.ClickException(f"{name!r} is a semaphore. Name one of its permits, such as {min(permits)!r}.")
    if name in schedulers:
        return click.ClickException(f"{name!r} is a scheduler, not a lock. See its jobs with {command('jobs', name)}.")
    if owner := _scheduler_with(name, schedulers):
        see, stop = command("jobs", owner), command("cancel", owner, name)
        return click.ClickException(f"{name!r} is a job, not a lock. See its state with {see}, or stop it with {stop}.")
    match = _closest(name, chain(locks, schedulers, *schedulers.values()))
    if match is None:
        advice = "List the locks that are held with `aioelect ls`."
    elif match in locks:
        advice = f"Did you mean {match!r}?"
    elif owner := _scheduler_with(match, schedulers):
        advice = f"Did you mean the job {match!r}? See {command('jobs', owner)}."
    else:
        advice = f"Did you mean the scheduler {match!r}? See {command('jobs', match)}."
    return click.ClickException(f"{name!r} is not held. {advice}")


def command(*arguments: str) -> str:
    """Format an aioelect command for a message, so that it can be pasted into a shell."""
    return f"`aioelect {shlex.join(arguments)}`"


def _control(store: Store, scheduler: str) -> Control:
    return Control(make_settings(store, scheduler, "job", ttl=15), {})


async def _find_names(store: Store, scheduler: str) -> list[str]:
    if jobs := await _control(store, scheduler).names():
        return jobs
    known = await _job_names(store)
    if owner := _scheduler_with(scheduler, known):
        advice = f"It is a job: see {command('jobs', owner)}."
    elif match := _closest(scheduler, known):
        advice = f"Did you mean {match!r}?"
    else:
        advice = "Check --store and --prefix, or list the schedulers with `aioelect jobs`."
    raise click.ClickException(f"no jobs were found for a scheduler named {scheduler!r}. {advice}")


async def _job_names(store: Store) -> dict[str, list[str]]:
    return {name: await _control(store, name).names() for name in await list_schedulers(store)}


def _scheduler_with(job: str, schedulers: dict[str, list[str]]) -> str | None:
    return next((name for name, jobs in schedulers.items() if job in jobs), None)


def _closest(name: str, known: Iterable[str]) -> str | None:
    return next(iter(difflib.get_close_matches(name, set(known), n=1)), None)
