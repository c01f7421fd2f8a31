"""Parses and validates the addresses and credentials of etcd, ZooKeeper and Consul.

No error message quotes an address, because it may contain a password.
"""

import re
import ssl
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import unquote

from aioelect._util import validation
from aioelect._util.passwords import Secret
from aioelect.errors import ConfigurationError

_ADDRESS = re.compile(r"(\[[\w:.%]+\]|[\w.-]+)(?::(\d{1,5}))?")


class Servers(NamedTuple):
    """The parts of a URL that lists several servers. Each address has the form "HOST:PORT"."""

    addresses: list[str]
    user: str | None
    password: str | None


def parse_servers(url: str, *, default_port: int, login_form: str = "USER:PASSWORD") -> Servers:
    """Parse a URL that lists several servers, which `urlsplit()` can't do."""
    scheme, _, rest = url.partition("://")
    login, _, hosts = rest.rpartition("@")
    user, _, password = map(unquote, login.partition(":"))
    addresses = []
    for host in hosts.rstrip("/").split(","):
        if not (found := match_address(host)):
            message = f"store is not a valid URL: expected {scheme}://[{login_form}@]HOST[:PORT],..."
            raise ConfigurationError(message, reason="store")
        addresses.append(f"{found[1]}:{found[2] or default_port}")
    return Servers(addresses, user or None, password or None)


def match_address(address: str) -> re.Match[str] | None:
    """Return a match whose groups are the host and the port, or None unless the text has the form "HOST[:PORT]"."""
    found = _ADDRESS.fullmatch(address)
    return found if found and int(found[2] or 0) < 2**16 else None


def check_http_urls(urls: str | Sequence[str], tls: ssl.SSLContext | None, *, expected: str) -> list[str]:
    """Validate the arguments `urls` and `ssl`, and return the URLs without trailing slashes."""
    listed = [url.rstrip("/") for url in ([urls] if isinstance(urls, str) else urls)]
    parts = [url.partition("://") for url in listed]
    if not parts or not all(scheme in ("http", "https") and match_address(address) for scheme, _, address in parts):
        raise ConfigurationError(f"urls: expected one or more URLs {expected}", reason="urls")
    check_tls(tls)
    if tls and any(scheme == "http" for scheme, *_ in parts):
        raise ConfigurationError("ssl= has no effect on http URLs: use https", reason="ssl")
    return listed


def check_tls(tls: object) -> None:
    """Validate the argument `ssl`."""
    if not isinstance(tls, ssl.SSLContext | None):
        raise validation.invalid_argument("ssl", tls, "an ssl.SSLContext, such as ssl.create_default_context()")


def check_login(user: str | None, password: str | None) -> tuple[str, str] | None:
    """Validate the arguments `user` and `password`, and return both, or None if neither is given."""
    if (user is None) != (password is None):
        raise ConfigurationError("user and password must be given together: pass both, or neither", reason="user")
    return None if user is None or password is None else (user, Secret(password))
