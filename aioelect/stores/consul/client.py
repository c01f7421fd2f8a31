"""Sends requests to Consul's HTTP API, and translates their errors."""

import json
import ssl
from contextlib import suppress
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any, NamedTuple

import aiohttp

from aioelect.errors import StoreRejected, StoreUnavailable


class Reply(NamedTuple):
    """A reply from Consul.

    Attributes:
        body: the decoded JSON, or None for a missing key or a conflict.
        raft_index: the index to pass to the next blocking query.
    """

    body: Any
    raft_index: int


class Client:
    """A connection pool for one Consul agent."""

    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        self._url = url
        tracing = aiohttp.TraceConfig()
        tracing.on_request_headers_sent.append(_forbid_repeated_write)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls or True),
            timeout=aiohttp.ClientTimeout(),
            headers={"X-Consul-Token": token} if token else None,
            trace_configs=[tracing],
        )

    async def request(self, method: str, path: str, body: object = None) -> Reply:
        """Send a request to the API. `path` is relative to /v1, and includes the query string."""
        url = f"{self._url}/v1/{path}"
        try:
            # Following a redirect could send the token to another host.
            async with self._session.request(method, url, json=body, allow_redirects=False) as reply:
                return _parse(reply.status, reply.headers.get("X-Consul-Index"), await reply.read())
        except aiohttp.ClientConnectorCertificateError as error:
            message = f"can't verify Consul's certificate ({error.certificate_error}): check the host name and tls="
            raise StoreRejected(message, reason="tls") from None
        except (aiohttp.ClientError, OSError) as error:
            raise StoreUnavailable(f"no connection to Consul: {error}", reason="connection") from None

    async def aclose(self) -> None:
        """Close all connections."""
        await self._session.close()


async def _forbid_repeated_write(
    _: aiohttp.ClientSession, request: SimpleNamespace, params: aiohttp.TraceRequestHeadersSentParams
) -> None:
    # aiohttp resends a PUT whose reply was lost. If the first PUT had succeeded, the second would conflict with it, and
    # we would wrongly conclude that the write had failed.
    if params.method == "PUT" and hasattr(request, "sent"):
        raise aiohttp.ClientConnectionError("the connection was closed before the reply")
    request.sent = True


def _parse(status: int, index: str | None, data: bytes) -> Reply:
    text = data.decode(errors="replace")
    if status == HTTPStatus.OK:
        with suppress(ValueError):
            body = json.loads(text)
            if index or (isinstance(body, dict) and "Results" in body):  # a read or a transaction
                return Reply(body, int(index or 0))
    elif "ACL not found" in text:
        raise StoreRejected("Consul doesn't recognize the ACL token: check token=", reason="authentication")
    elif status == HTTPStatus.FORBIDDEN or "Permission denied" in text:
        # A transaction reports a denied permission with the status of a conflict, so check the text too.
        advice = "pass a token= whose policy allows writing the store's key_prefix"
        raise StoreRejected(f"Consul denies access: {advice}", reason="permission")
    elif (status == HTTPStatus.NOT_FOUND and index) or (status == HTTPStatus.CONFLICT and "index is stale" in text):
        return Reply(None, int(index or 0))
    elif status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS:
        raise StoreUnavailable(f"Consul is unavailable (HTTP {status}: {text.strip():.200})", reason="busy")
    elif status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        raise StoreRejected("the value is too large for Consul: shorten the metadata or the record")
    message = f"unexpected reply (HTTP {status}: {text.strip()!r:.200}): check that the URL points to Consul's API"
    raise StoreRejected(message, reason="configuration")
