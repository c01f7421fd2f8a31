"""Fencing over HTTP: the caller sends its token in a header, and the service answers 409 if it is too old.

The caller sends `headers(term)`. The service checks the token, and also writes with it: a newer request may overtake
this one between the check and the write.
"""

# ruff: noqa: PLC0415 - both frameworks are optional

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from aioelect.errors import StaleToken
from aioelect.fencing._tokens import MAX_TOKEN, Gate, TermLike, token_of

if TYPE_CHECKING:
    from aiohttp import web
    from aiohttp.typedefs import Handler, Middleware
    from starlette.requests import Request

__all__ = ["HEADER", "aiohttp_middleware", "fastapi_dependency", "headers"]

HEADER = "Fencing-Token"

_SAFE = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})


def headers(term: TermLike | int) -> dict[str, str]:
    """The header that carries a term's token to a service.

    Examples:
        >>> headers(34)
        {'Fencing-Token': '34'}
    """
    return {HEADER: str(token_of(term))}


def fastapi_dependency(gate: Gate, resource: "str | Callable[[Request], str]") -> "Callable[[Request], Awaitable[int]]":
    """A FastAPI dependency that rejects old tokens, and gives the token to the route.

    Answers 428 if there is no token, 400 if the header is not a token, and 409 with both numbers if the token is too
    old.

    Args:
        gate: what remembers the newest token, such as `PostgresGuard(pool)`.
        resource: what the service writes to, or a function that gets it from the request.
    """
    from fastapi import HTTPException
    from starlette.requests import Request

    async def fencing_token(request: Request) -> int:
        name = resource(request) if callable(resource) else resource
        if rejection := await _rejection(gate, name, request.headers.get(HEADER)):
            status, detail = rejection
            raise HTTPException(status, detail)
        return int(request.headers[HEADER])

    return fencing_token


def aiohttp_middleware(gate: Gate, resource: "str | Callable[[web.Request], str]") -> "Middleware":
    """An aiohttp middleware that rejects old tokens. The handler finds the token as `int(request.headers[HEADER])`.

    GET, HEAD, OPTIONS and TRACE need no token. For other requests it answers 428 if there is none, 400 if the header is
    not a token, and 409 with both numbers if the token is too old.

    Args:
        gate: what remembers the newest token, such as `PostgresGuard(pool)`.
        resource: what the service writes to, or a function that gets it from the request.
    """
    from aiohttp import web

    @web.middleware
    async def fencing(request: web.Request, handler: "Handler") -> web.StreamResponse:
        if request.method in _SAFE:
            return await handler(request)
        name = resource(request) if callable(resource) else resource
        if rejection := await _rejection(gate, name, request.headers.get(HEADER)):
            status, detail = rejection
            return web.json_response({"detail": detail}, status=status)
        return await handler(request)

    return fencing


async def _rejection(gate: Gate, resource: str, header: str | None) -> tuple[int, dict[str, object]] | None:
    """Admit the token in a header, or return the status and the detail of the response."""
    if header is None:
        return 428, {"error": "fencing token required", "header": HEADER}
    if not (header.isascii() and header.isdigit() and len(header) <= 19 and 0 < int(header) <= MAX_TOKEN):
        return 400, {"error": "not a fencing token", "header": HEADER}
    try:
        await gate.admit(resource, int(header))
    except StaleToken as stale:
        return 409, {"error": "stale fencing token", "resource": resource, "token": stale.token, "newest": stale.newest}
    return None
