"""`aioelect doctor`: try a lock on Redis, and read the settings that put locks at risk."""

import asyncio
import json
import secrets
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import click
from redis.asyncio import Redis, RedisCluster
from redis.exceptions import RedisClusterException, RedisError

from aioelect import AioelectError, FencedLock, aclose
from aioelect.cli.address import open_redis
from aioelect.cli.options import json_option, prefix_option, store_option

Info = Mapping[str, Any]

_TIMEOUT = 10.0
_ERRORS = (RedisError, RedisClusterException, OSError)
_COLOURS = {"ok": "green", "note": "blue", "warning": "yellow", "error": "red"}


class Finding(NamedTuple):
    """The result of one check."""

    severity: Literal["ok", "note", "warning", "error"]
    check: str
    message: str
    advice: str = ""


@click.command()
@store_option
@prefix_option
@json_option
def doctor(url: str, prefix: str, as_json: bool) -> int:
    """Check a Redis server, and say what to change.

    The exit code is 1 after a warning, and 2 after an error.
    """
    findings = asyncio.run(_examine(url, prefix))
    if as_json:
        click.echo(json.dumps([finding._asdict() for finding in findings]))
    else:
        for severity, check, message, advice in findings:
            click.echo(click.style(f"{severity:<9}", fg=_COLOURS[severity]) + f"{check:<13}{message}")
            if advice:
                click.echo(click.wrap_text(advice, initial_indent=" " * 22, subsequent_indent=" " * 22))
    return max({"warning": 1, "error": 2}.get(finding.severity, 0) for finding in findings)


async def _examine(url: str, prefix: str) -> list[Finding]:
    async with open_redis(url) as redis:
        trial = await _try_lock(redis, prefix)
        findings = [trial, await _rights(redis, prefix)] if trial.severity == "ok" else [trial]
        try:
            async with asyncio.timeout(_TIMEOUT):
                servers = await _read_info(redis)
        except _ERRORS as error:
            message = f"INFO failed with {type(error).__name__}, so the server's settings were not checked"
            return [*findings, Finding("note", "settings", message)]
    for label, info in servers.items():
        settings = _eviction(info), _persistence(info), _replicas(info)
        findings += [finding._replace(message=label + finding.message) for finding in settings]
    return findings


async def _try_lock(redis: Redis | RedisCluster, prefix: str) -> Finding:
    lock = FencedLock(redis, f"doctor-{secrets.token_hex(6)}", ttl=30, wait=0, prefix=prefix, listeners=[])
    try:
        async with lock as term:
            await term.renew()
        async with lock:  # a failed release raises nothing, but this would
            pass
    except AioelectError as error:
        return Finding("error", "lock", str(error))
    finally:
        await aclose(redis)
    return Finding("ok", "lock", "acquired, renewed and released a trial lock")


async def _rights(redis: Redis | RedisCluster, prefix: str) -> Finding:
    """Check the right to the channels. The trial lock doesn't show it, since locks work without."""
    try:
        async with asyncio.timeout(_TIMEOUT):
            await redis.execute_command("PUBLISH", f"{prefix}:doctor", "")  # type: ignore[no-untyped-call,unused-ignore]
    except _ERRORS:
        advice = f"Waiters have to poll, which is slower. Allow &{prefix}:* +publish +subscribe +unsubscribe."
        return Finding("warning", "rights", "this user can't publish", advice)
    return Finding("ok", "rights", "this user may use the keys and channels")


async def _read_info(redis: Redis | RedisCluster) -> dict[str, Info]:
    """Return the INFO of each master, by a label for its findings."""
    if isinstance(redis, Redis):
        return {"": await redis.info()}
    await redis.initialize()
    return {f"{node.name}: ": await redis.info(target_nodes=node) for node in redis.get_primaries()}


def _eviction(info: Info) -> Finding:
    policy, maximum = info.get("maxmemory_policy", "unknown"), info.get("maxmemory", 0)
    if policy != "noeviction":
        advice = "A full server deletes held locks, so two instances may hold one. Set maxmemory-policy noeviction."
        return Finding("error" if maximum else "warning", "eviction", f"maxmemory-policy is {policy}", advice)
    if maximum and (used := info["used_memory"] / maximum) > 0.9:
        advice = "A full server grants no locks. Raise maxmemory, or free some."
        return Finding("warning", "eviction", f"{used:.0%} of maxmemory is used", advice)
    return Finding("ok", "eviction", "maxmemory-policy is noeviction")


def _persistence(info: Info) -> Finding:
    if "err" in (info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status")):
        advice = "The server may refuse all writes. Check its disk and its log."
        return Finding("error", "persistence", "the last write to disk failed", advice)
    if info.get("aof_enabled"):
        return Finding("ok", "persistence", "appendonly is on")
    advice = (
        "A restart may lose locks and the scheduler's records, so two instances may work at once for ttl/3. "
        "Fence your writes, and set appendonly yes."
    )
    return Finding("note", "persistence", "appendonly is off", advice)


def _replicas(info: Info) -> Finding:
    if info.get("role") == "slave":
        return Finding("error", "replicas", "this is a replica", "Use the address of the master, or of its sentinels.")
    if not (count := info.get("connected_slaves")):
        return Finding("note", "replicas", "none", "While this server is down, nobody holds a lock.")
    advice = "A promoted replica may lack the newest locks. Fence your writes; RedisStore(min_replicas=1) also helps."
    if "min_slaves_good_slaves" in info:  # listed only if min-replicas-to-write is set
        return Finding("note", "replicas", f"{count} connected", advice)
    advice = f"A master that is cut off keeps renewing locks beside the new one. Set min-replicas-to-write 1. {advice}"
    return Finding("warning", "replicas", f"{count} connected, but min-replicas-to-write is 0", advice)
