"""`aioelect doctor`: acquire a trial lock, and run the store's own checks."""

from functools import partial

import click

from aioelect import AioelectError, FencedLock, NotAcquired, StoreError
from aioelect._cli.options import json_option, with_store
from aioelect._cli.output import one_line, print_json
from aioelect._term import lifecycle_of
from aioelect.instrumentation import Event, RequestFailed
from aioelect.stores.abc import DiagnosingStore, Finding, Store

# Some stores keep a row or an object for every name that was ever used, so all runs share one name.
_TRIAL_LOCK = "aioelect-doctor"
_TIMEOUT = 10.0
_COLOURS = {"ok": "green", "note": "blue", "warning": "yellow", "error": "red"}
_EXIT_CODES = {"ok": 0, "note": 0, "warning": 1, "error": 2}


@click.command(short_help="Check a store for settings that put locks at risk.")
@json_option
@partial(with_store, create_schema=True)
async def doctor(store: Store, as_json: bool) -> int:
    """Check that locks work on a store, and report settings that put them at risk.

    The exit code is 1 if there is a warning, and 2 if there is an error.
    """
    findings = [await _try_lock(store)]
    if isinstance(store, DiagnosingStore):
        try:
            findings += await store.diagnose(timeout=_TIMEOUT)
        except StoreError as error:
            if findings[0].severity != "error":  # otherwise the trial lock has already reported the cause
                findings.append(Finding("warning", "settings", f"the settings could not be checked: {error}"))

    if as_json:
        print_json([finding._asdict() for finding in findings])
    else:
        for severity, check, message, advice in findings:
            click.echo(click.style(f"{severity:<9}", fg=_COLOURS[severity]) + f"{check:<12} {one_line(message)}")
            if advice:
                click.echo(click.wrap_text(one_line(advice), initial_indent=" " * 22, subsequent_indent=" " * 22))
    return max(_EXIT_CODES[finding.severity] for finding in findings)


async def _try_lock(store: Store) -> Finding:
    events: list[Event] = []
    try:  # `wait` allows for a second attempt with a longer timeout, if the store is slow
        async with FencedLock(store, _TRIAL_LOCK, ttl=30, wait=5, listeners=[events.append]) as term:
            await lifecycle_of(term).renew()  # term.renew() would retry, and hide a failure
    except NotAcquired:
        advice = "Another `aioelect doctor` is running or was interrupted. Try again in 30 seconds."
        return Finding("warning", "lock", f"the trial lock {_TRIAL_LOCK!r} is already held", advice)
    except AioelectError as error:
        return Finding("error", "lock", str(error))
    for event in events:  # a failed release raises no exception
        if isinstance(event, RequestFailed) and event.request == "release":
            return Finding("error", "lock", f"the trial lock could not be released: {event.error}")
    return Finding("ok", "lock", "acquired, renewed and released a trial lock")
