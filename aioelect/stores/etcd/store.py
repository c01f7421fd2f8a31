"""Locks as in etcd's own `concurrency.Mutex`: each claim puts a key on a lease, and the oldest key holds the name.

The keys:

    PREFIX/locks/NAME/LEASE    identity and metadata of a holder or waiter
    PREFIX/records/NAME        a record
    PREFIX/base                a token is this number plus the revision that created the holder's key
"""

import asyncio
import json
import math
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from urllib.parse import quote, unquote, urlsplit

from aioelect._core import timing
from aioelect._core.store import Claim, Granted, Held, Hint, Holder
from aioelect._util import clock, validation
from aioelect.errors import ConfigurationError, StoreRejected, StoreUnavailable
from aioelect.stores._per_loop import PerLoop
from aioelect.stores.etcd.gateway import Gateway, Json, below, decode, encode, new_session


class EtcdStore:
    """Locks and records in etcd, where no failover forgets them. Needs the extra `etcd`.

    The algorithm is that of `concurrency.Mutex` in etcd's Go client. Waiters are served in order, and one that crashes
    keeps its place for up to a ttl. etcd rounds `ttl` and `min_hold` up to whole seconds, and by default to at least 2.

    Args:
        urls: the client URL of a member, or a list of all, so that any of them may fail.
        user: the user name, if the cluster has authentication enabled.
        password: the user's password.
        tls: for a private certificate authority, or a client certificate. Default: the system's authorities.
        prefix: all keys begin with this and a slash.

    Raises:
        ConfigurationError: an argument is refused.

    Examples:
        >>> store = EtcdStore(["http://etcd-1:2379", "http://etcd-2:2379", "http://etcd-3:2379"])
        >>> lock = FencedLock(store, "ledger")
    """

    def __init__(
        self,
        urls: str | Sequence[str],
        *,
        user: str | None = None,
        password: str | None = None,
        tls: ssl.SSLContext | None = None,
        prefix: str = "aioelect",
    ) -> None:
        if (user is None) != (password is None):
            raise ConfigurationError("pass both user and password, or neither", reason="user")
        login = None if user is None else {"name": user, "password": password}
        self._urls = _check_urls([urls] if isinstance(urls, str) else urls)
        self._prefix = validation.name("prefix", prefix)
        self._base = encode(f"{prefix}/base")
        self._leases: dict[Claim, str] = {}
        self._sessions = PerLoop(lambda: new_session(tls), lambda session: session.close())
        self._gateways = PerLoop(lambda: Gateway(self._urls, login, self._sessions, prefix), Gateway.aclose)

    def __repr__(self) -> str:
        return f"<EtcdStore {' '.join(self._urls)} prefix={self._prefix!r}>"

    def check_ttl(self, ttl: float) -> None:
        """See `LimitedStore`."""
        if ttl < 1:
            raise validation.invalid_argument("ttl", ttl, "at least 1 s, since etcd counts whole seconds")

    async def acquire(self, claim: Claim, *, queue: bool, timeout: float) -> Granted | Held:
        """See `Store`."""
        deadline = clock.now() + timeout
        ask_again = claim.ttl * timing.RENEW_AT  # that renews a waiter's lease
        lease = self._leases.get(claim)
        if lease is None and not queue and (oldest := await self._read_oldest(claim.name, deadline)):
            return Held(ask_again, _describe(oldest)[0])
        if lease is None or not await self._keep_alive(lease, deadline):
            lease = self._leases[claim] = await self._grant(claim.ttl, deadline)

        value = json.dumps({"identity": claim.identity, "metadata": claim.metadata})
        steps = [
            _put_if_missing(self._claim_key(claim, lease), value, lease),
            # Starting from the time keeps tokens above those of Redis, or of a cluster that has lost its data.
            _put_if_missing(self._base, str(time.time_ns() // 1000)),
        ]
        oldest, token = await self._find_holder(claim.name, deadline, after=steps)
        if oldest.get("lease") == lease:
            return Granted(token)
        if not queue:
            del self._leases[claim]  # first, so that no later try builds on a lease whose revocation is on its way
            await self._revoke(lease, deadline)
        return Held(ask_again, _describe(oldest)[0])

    async def renew(self, claim: Claim, *, timeout: float) -> bool:
        """See `Store`."""
        deadline, lease = clock.now() + timeout, self._leases.get(claim)
        if lease is None or not await self._keep_alive(lease, deadline, urgent=True):
            return False
        return await self._holds(claim, lease, deadline)  # an operator may have deleted the key

    async def release(self, claim: Claim, *, again: bool = False, keep: float = 0.0, timeout: float) -> bool:
        """See `Store`. The next claim of this process always goes to the end of the queue."""
        deadline, lease = clock.now() + timeout, self._leases.get(claim)
        if lease is None:
            return False
        # If this try fails, the next ones still need the lease.
        forget = asyncio.get_running_loop().call_later(timing.RELEASE_TIMEOUT, self._leases.pop, claim, None)
        held = await self._holds(claim, lease, deadline)
        if held and keep:
            key = self._claim_key(claim, lease)
            move = {"request_put": {"key": key, "ignore_value": True, "lease": await self._grant(keep, deadline)}}
            await self._call("kv/txn", {"compare": [_is_missing(key)], "failure": [move]}, deadline)
        await self._revoke(lease, deadline)
        self._leases.pop(claim, None)
        forget.cancel()
        return held

    async def holder(self, name: str, *, timeout: float) -> Holder | None:
        """See `Store`."""
        deadline = clock.now() + timeout
        oldest, token = await self._find_holder(name, deadline)
        if not oldest:
            return None
        identity, metadata = _describe(oldest)
        lease = await self._call("lease/timetolive", {"ID": oldest.get("lease", 0)}, deadline)
        return Holder(identity, token, max(0, int(lease.get("TTL", 0))) + 1.0, metadata)  # etcd rounds down

    def watch(self, name: str, hint: Hint, *, waiter: str | None = None) -> AbstractContextManager[None]:
        """See `Store`."""
        return self._watch(self._path("locks", name), hint, waiting=bool(waiter))

    async def aclose(self) -> None:
        """See `Store`."""
        await self._gateways.aclose()
        await self._sessions.aclose()

    async def names(self, *, timeout: float) -> Sequence[str]:
        """See `ListingStore`."""
        request = below(f"{self._prefix}/locks") | {"keys_only": True}
        reply = await self._call("kv/range", request, clock.now() + timeout)
        return sorted({unquote(decode(entry["key"]).split("/")[-2]) for entry in reply.get("kvs", ())})

    async def read_record(self, name: str, *, timeout: float) -> str | None:
        """See `RecordStore`."""
        key = encode(self._path("records", name))
        entry = _first(await self._call("kv/range", {"key": key}, clock.now() + timeout))
        return decode(entry.get("value", "")) if entry else None

    async def write_record(self, name: str, value: str, *, expected: str | None, timeout: float) -> bool:
        """See `RecordStore`."""
        key = encode(self._path("records", name))
        compare = _is_missing(key) if expected is None else {"key": key, "target": "VALUE", "value": encode(expected)}
        request = {"compare": [compare], "success": [{"request_put": {"key": key, "value": encode(value)}}]}
        # After a lost reply, a second member would report our own write as a conflict.
        reply = await self._call("kv/txn", request, clock.now() + timeout, once=True)
        return bool(reply.get("succeeded"))

    def watch_record(self, name: str, hint: Hint) -> AbstractContextManager[None]:
        """See `RecordStore`."""
        return self._watch(self._path("records", name), hint, waiting=False)

    # Keys

    def _path(self, folder: str, name: str) -> str:
        return f"{self._prefix}/{folder}/{quote(name, safe=':#')}"

    def _claim_key(self, claim: Claim, lease: str) -> str:
        return encode(f"{self._path('locks', claim.name)}/{int(lease):x}")

    def _oldest(self, name: str) -> Json:
        return below(self._path("locks", name)) | {"sort_target": "CREATE", "sort_order": "ASCEND", "limit": 1}

    async def _read_oldest(self, name: str, deadline: float, *, urgent: bool = False) -> Json:
        return _first(await self._call("kv/range", self._oldest(name), deadline, urgent=urgent))

    async def _holds(self, claim: Claim, lease: str, deadline: float) -> bool:
        return (await self._read_oldest(claim.name, deadline, urgent=True)).get("lease") == lease

    async def _find_holder(self, name: str, deadline: float, after: Sequence[Json] = ()) -> tuple[Json, int]:
        """Return the oldest entry of a name and its token, in one transaction with the steps in `after`."""
        reads = {"request_range": self._oldest(name)}, {"request_range": {"key": self._base}}
        reply = await self._call("kv/txn", {"success": [*after, *reads]}, deadline)
        oldest, base = (_first(step["response_range"]) for step in reply["responses"][-2:])
        number = decode(base.get("value", "")) if base else "0"
        if not number.isdecimal():
            message = f"{self._prefix}/base is not a number: put the time in microseconds there"
            raise StoreRejected(message, reason="configuration")
        return oldest, int(number) + int(oldest.get("create_revision", 0))

    # Leases

    async def _grant(self, seconds: float, deadline: float) -> str:
        return str((await self._call("lease/grant", {"TTL": math.ceil(seconds)}, deadline))["ID"])

    async def _keep_alive(self, lease: str, deadline: float, *, urgent: bool = False) -> bool:
        reply = await self._call("lease/keepalive", {"ID": lease}, deadline, urgent=urgent)
        return int(reply["result"].get("TTL", 0)) > 0

    async def _revoke(self, lease: str, deadline: float) -> None:
        """This deletes the claim's key. A put that is still on its way will fail for lack of the lease."""
        try:
            await self._call("lease/revoke", {"ID": lease}, deadline, urgent=True)
        except StoreUnavailable as error:
            if error.reason != "expired":
                raise

    # The gateway

    async def _call(self, path: str, body: Json, deadline: float, *, urgent: bool = False, once: bool = False) -> Json:
        with self._gateways.use() as gateway:
            return await gateway.call(path, body, deadline, urgent=urgent, once=once)

    @contextmanager
    def _watch(self, path: str, hint: Hint, *, waiting: bool) -> Iterator[None]:
        with self._gateways.use() as gateway, gateway.watchers.watch(path, hint, waiting=waiting):
            yield


def _is_missing(key: str) -> Json:
    return {"key": key, "target": "CREATE", "create_revision": 0}


def _put_if_missing(key: str, value: str, lease: str = "0") -> Json:
    put = {"request_put": {"key": key, "value": encode(value), "lease": lease}}
    return {"request_txn": {"compare": [_is_missing(key)], "success": [put]}}


def _first(reply: Json) -> Json:
    return reply["kvs"][0] if reply.get("kvs") else {}


def _describe(entry: Json) -> tuple[str | None, str | None]:
    """Return identity and metadata. A key from another program, such as `etcdctl lock`, has neither."""
    try:
        value = json.loads(decode(entry["value"]))
        return value["identity"], value["metadata"]
    except (ValueError, KeyError, TypeError):
        return None, None


def _check_urls(urls: Sequence[str]) -> list[str]:
    if not urls or not all(map(_is_member, urls)):  # they are not shown, since one may contain a password
        message = "urls: expected one or more like 'http://host:2379'; pass user= and password= separately"
        raise ConfigurationError(message, reason="urls")
    return [url.rstrip("/") for url in urls]


def _is_member(url: str) -> bool:
    parts = urlsplit(url)
    return parts.scheme in ("http", "https") and bool(parts.hostname) and "@" not in url and parts.path in ("", "/")
