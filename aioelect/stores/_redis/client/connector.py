"""Creates connections with the options of the user's client.

The client's own connection pool is not used, because an exhausted pool would delay renewals.
"""

import socket
import weakref
from typing import Any, cast

from redis.asyncio import Connection, ConnectionPool, RedisCluster, SentinelConnectionPool, SSLConnection
from redis.asyncio.connection import AbstractConnection, RedisSSLContext
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from aioelect._util import clock

Address = tuple[str, int]

CONNECT_TIMEOUT = 30.0  # generous, since TCP, TLS and the handshake take several round trips

# Client options whose names begin like this are not copied. Either they would tie the new connection to the client's
# pool, or aioelect doesn't want the user's value.
_NOT_COPIED = (
    "connection_",
    "event_dispatcher",
    "himport_",
    "lib_",
    "maint",
    "max_connections",
    "orig_",
    "oss_",
    "parser_class",
    "response_callbacks",
    "retry",
)
_CREDENTIALS = "username", "password", "credential_provider"
_TLS_LIFETIME = 1.0  # a TLS context is reused only for this many seconds, so that renewed certificates are read

# These are redis-py 8's defaults. They stop firewalls from dropping an idle connection, and detect a dead one.
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
_KEEPALIVE_OPTIONS = {vars(socket)[name]: value for name, value in _KEEPALIVE.items() if name in vars(socket)}


class Connector:
    """Creates connections with the same options as the user's connection pool or cluster client.

    It keeps only a weak reference to that pool or client.
    """

    def __init__(self, source: ConnectionPool | RedisCluster) -> None:
        theirs: dict[str, Any] = source.connection_kwargs
        self.db = int(theirs.get("db") or 0)
        self._source = weakref.ref(source)
        self._options = {name: value for name, value in theirs.items() if not name.startswith(_NOT_COPIED)}
        self._tls: RedisSSLContext | None = None
        self._tls_expires_at = 0.0
        self._class: Any
        if isinstance(source, RedisCluster):
            self._class = theirs["connection_class"]
            self._options.pop("redis_connect_func", None)  # this callback only enables reads from replicas
        elif isinstance(source, SentinelConnectionPool):  # Sentinel's connection class depends on the user's pool
            self._class = SSLConnection if issubclass(source.connection_class, SSLConnection) else Connection
        else:
            self._class = source.connection_class
        if host := theirs.get("orig_host_address"):  # redis-py redirects the pool during server maintenance
            self._options["host"] = host
        if issubclass(self._class, Connection) and not theirs.get("socket_keepalive_options"):
            self._options |= {"socket_keepalive": True, "socket_keepalive_options": _KEEPALIVE_OPTIONS}

    def connection(self, address: Address | None = None) -> AbstractConnection:
        """Return a new connection that is not open yet. The default address is the client's own."""
        options = self._current_options()
        if address:
            options["host"], options["port"] = address
        connection = self._class(**options)
        if type(connection) is SSLConnection:  # a subclass may build a different context for each connection
            self._share_tls_context(connection)
        # Disable CLIENT SETINFO. It costs a round trip, and twemproxy closes the connection when it receives it.
        connection.driver_info = connection.lib_name = connection.lib_version = None
        return cast(AbstractConnection, connection)

    def pool_options(self) -> dict[str, Any]:
        """Return the options for a redis-py pool. They disable all timeouts, so the caller must apply its own."""
        return self._current_options() | {"connection_class": self._class}

    def _share_tls_context(self, connection: SSLConnection) -> None:
        # Before redis-py 8.2, each connection would block the event loop while it loads the system's certificates.
        if self._tls is None or clock.now() >= self._tls_expires_at:
            self._tls = connection.ssl_context
            self._tls_expires_at = clock.now() + _TLS_LIFETIME
        connection.ssl_context = self._tls

    def _current_options(self) -> dict[str, Any]:
        if source := self._source():  # the password may have been rotated
            self._options |= {name: source.connection_kwargs.get(name) for name in _CREDENTIALS}
        return self._options | {
            "protocol": 2,  # needs no HELLO, and has no push messages
            "retry": Retry(NoBackoff(), 0),
            "socket_timeout": None,  # on Python 3.11, redis-py's timeout can swallow a cancellation
            "socket_connect_timeout": None,
            "decode_responses": False,
            "health_check_interval": 0,
        }
