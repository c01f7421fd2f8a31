"""Client options, TLS, credentials and Pub/Sub work on our own socket as well as through redis-py's connection."""

import asyncio
import gc
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import uvloop
from redis.asyncio import Connection, Redis

from aioelect import FencedLock, StoreRejected, StoreUnavailable, aclose
from aioelect.stores import RedisStore
from support.counting import count_iterations
from support.processes import Child
from support.proxy import Proxy
from support.redis_locks import LONG, TIMEOUT, Provider, cycle, hand_over, key, take
from support.servers import Server
from support.tls import Certificates
from support.wait import eventually

MakeClient = Callable[..., Redis]


@pytest.fixture(params=["direct", "redis-py"])
def client(request: pytest.FixtureRequest) -> MakeClient:
    """Create clients for each transport. aioelect leaves the socket to redis-py if the connection class is custom."""

    def make(to: Server | Proxy, **options: Any) -> Redis:
        client = to.client(**options)
        if request.param == "redis-py":
            pool = client.connection_pool
            pool.connection_class = type("Custom", (pool.connection_class,), {})
        return client

    return make


@pytest.mark.parametrize(
    "options",
    [
        {"unix": True},
        {"protocol": 3, "decode_responses": True, "encoding": "latin-1"},
        {"db": 3, "client_name": "app", "single_connection_client": True, "health_check_interval": 1},
        {"socket_keepalive": True, "socket_keepalive_options": {socket.TCP_KEEPCNT: 2}},
    ],
)
async def test_locks_work_with_any_client_options(client: MakeClient, server: Server, options: dict[str, Any]) -> None:
    await hand_over(client(server, **options), client(server, **options))


async def test_connection_has_the_name_and_database_of_the_client(
    client: MakeClient, server: Server, name: str
) -> None:
    async with FencedLock(client(server, db=3, client_name=name), "a"):
        (line,) = (line for line in server.call("CLIENT", "LIST").decode().splitlines() if f"name={name}" in line)
    assert " db=3 " in line


async def test_tls_works(client: MakeClient, server: Server, certificates: Certificates) -> None:
    async with Proxy(server, tls=certificates.server) as proxy:
        first, second = (client(proxy, ssl=True, ssl_ca_certs=str(certificates.ca_file)) for _ in range(2))
        await hand_over(first, second)
        await aclose(second)


async def test_untrusted_certificate_fails(client: MakeClient, server: Server, certificates: Certificates) -> None:
    async with Proxy(server, tls=certificates.server) as proxy:
        with pytest.raises(StoreRejected, match="certificate"):
            await take(RedisStore(client(proxy, ssl=True)), "a")


def test_tls_and_unix_sockets_work_on_uvloop(client: MakeClient, server: Server, certificates: Certificates) -> None:
    async def main() -> None:
        async with Proxy(server, tls=certificates.server) as proxy:
            over_tls = client(proxy, ssl=True, ssl_ca_certs=str(certificates.ca_file), db=1)
            local = client(server, unix=True, db=1)
            await hand_over(over_tls, local)
            await hand_over(local, over_tls)
            await aclose(over_tls)

    uvloop.run(main())


async def test_rotated_password_and_credential_provider_are_used(client: MakeClient, own_server: Server) -> None:
    own_server.call("CONFIG", "SET", "requirepass", "secret")
    rotated = client(own_server, password="old", db=1)
    with pytest.raises(StoreRejected, match="rejected the user name or password"):
        await FencedLock(rotated, "a").acquire()
    rotated.connection_pool.connection_kwargs["password"] = "secret"
    await hand_over(rotated, client(own_server, credential_provider=Provider(), db=1))


async def test_password_is_sent_alone_if_the_server_accepts_no_user_name(
    client: MakeClient, own_server: Server
) -> None:
    own_server.call("CONFIG", "SET", "requirepass", "secret")
    async with Proxy(own_server) as proxy:
        old_reply = b"-ERR wrong number of arguments for 'auth' command\r\n"
        proxy.rewrite = lambda data: old_reply if data.startswith(b"-WRONGPASS") else data
        await cycle(RedisStore(client(proxy, username="app", password="secret", db=1)), "a")
        assert len(proxy.names("AUTH")) == 2


async def test_messages_are_delivered(client: MakeClient, server: Server, name: str) -> None:
    hints = list[float]()
    with RedisStore(client(server)).watch(name, hints.append, waiter="a" * 16):
        await eventually(lambda: server.call("PUBLISH", key(name, ":events:0"), 7000), TIMEOUT)
        await eventually(lambda: 7 in hints, TIMEOUT)


async def test_large_reply_is_received_in_full(client: MakeClient, server: Server, name: str) -> None:
    server.call("SET", key(name, ":record"), text := "0123456789" * 30_000)
    assert await RedisStore(client(server)).read_record(name, timeout=TIMEOUT) == text


async def test_reply_to_no_request_closes_the_connection(client: MakeClient, proxy: Proxy) -> None:
    store = RedisStore(client(proxy))
    proxy.rewrite = lambda data: data + b"$5\r\nstray\r\n" if data == b"$-1\r\n" else data
    for connections in 1, 2:
        assert await store.read_record("a", timeout=TIMEOUT) is None
        await eventually(lambda: not proxy.connections)
        assert proxy.accepted == connections


@pytest.mark.parametrize(("stray", "reason"), [(b"$5\r\nstray\r\n", "connection"), (b"-DENIED go away\r\n", "denied")])
async def test_reply_that_directly_follows_the_handshake_answers_no_request(
    proxy: Proxy, stray: bytes, reason: str
) -> None:
    proxy.rewrite = lambda data: data + stray if data == b"+OK\r\n" else data
    with pytest.raises((StoreUnavailable, StoreRejected)) as raised:
        await RedisStore(proxy.client(db=1)).read_record("a", timeout=TIMEOUT)
    assert raised.value.reason == reason


async def test_handshake_takes_one_round_trip(proxy: Proxy) -> None:
    reply = proxy.reply().hold()
    reading = asyncio.create_task(RedisStore(proxy.client(db=1, client_name="app")).read_record("a", timeout=TIMEOUT))
    await eventually(lambda: proxy.names() == ["CLIENT", "SELECT"])
    reply.release()
    assert await reading is None


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction' is deprecated")  # redis-py calls it
async def test_connect_function_of_the_client_is_called(server: Server) -> None:
    connections = list[Connection]()

    async def on_connect(connection: Connection) -> None:
        connections.append(connection)
        await connection.on_connect()

    await cycle(RedisStore(server.client(redis_connect_func=on_connect)), "a")
    assert len(connections) == 1


def test_uncontended_lock_takes_four_iterations_of_the_event_loop(server: Server) -> None:
    client = server.client()
    assert count_iterations(lambda: FencedLock(client, "a", ttl=LONG)) == 4


async def test_host_name_is_looked_up_while_the_default_executor_is_full(server: Server) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    finish = threading.Event()
    busy = asyncio.get_running_loop().run_in_executor(None, finish.wait)
    try:
        await cycle(RedisStore(Redis(host="localhost", port=server.port)), "a")
        assert not busy.done()
    finally:
        finish.set()


async def test_failed_lookups_leave_no_threads_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    threads: set[threading.Thread] = set()

    def fail(*_: object, **__: object) -> None:
        threads.add(threading.current_thread())
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    gc.disable()
    try:
        with pytest.raises(StoreUnavailable):
            await cycle(RedisStore(Redis(host="redis.example")), "a")
        assert threads
        await eventually(lambda: not any(thread.is_alive() for thread in threads), TIMEOUT)
    finally:
        gc.enable()


async def test_next_address_of_a_host_is_tried(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, server.port)) for host in ("224.0.0.1", "127.0.0.1")]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    await cycle(RedisStore(Redis(host="redis.example", port=server.port)), "a")


@pytest.fixture(params=[asyncio.SelectorEventLoop, uvloop.Loop], ids=["asyncio", "uvloop"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=request.param) as runner:
        yield runner


def test_lookups_that_hang_do_not_delay_those_of_the_application(
    runner: asyncio.Runner, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Uvloop's resolver ignores this patch, so the test also fails if the lookups are left to that resolver."""
    hanging: set[str] = set()
    outage_ends = threading.Event()
    getaddrinfo = socket.getaddrinfo

    def look_up(host: str, *args: Any, **options: Any) -> Any:
        if not host.endswith(".invalid"):
            return getaddrinfo(host, *args, **options)
        hanging.add(host)
        outage_ends.wait()
        raise socket.gaierror

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(2))  # the same limit as uvloop's
        locks = [FencedLock(Redis(host=f"redis-{number}.invalid"), "a") for number in range(3)]
        attempts = asyncio.gather(*(lock.try_acquire() for lock in locks), return_exceptions=True)
        try:
            await eventually(lambda: len(hanging) == len(locks), TIMEOUT)
            assert await asyncio.wait_for(loop.getaddrinfo("localhost", 80), TIMEOUT)
        finally:
            outage_ends.set()
        assert all(isinstance(outcome, StoreUnavailable) for outcome in await attempts)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    runner.run(main())


@pytest.mark.parametrize("options", ["", "thread=False, select=False", "thread=False, socket=False"])
async def test_host_name_is_looked_up_on_uvloop_after_gevent_has_patched(server: Server, options: str) -> None:
    """Importing grequests applies the second set of patches."""
    script = f"""
        from gevent import monkey; monkey.patch_all({options})
        import aioelect, uvloop

        async def main():
            async with aioelect.FencedLock("redis://localhost:{server.port}", "a", wait=20):
                pass

        uvloop.run(main())
    """
    with Child(script) as child:
        assert await child.exited(50) == 0, child.stderr


def test_certificate_must_match_the_host_name_and_not_its_address(
    runner: asyncio.Runner, server: Server, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with Proxy(server, tls=certificates.server) as proxy:
            found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", proxy.port))]
            monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
            query = f"ssl_ca_certs={certificates.ca_file}"  # the certificate is for 127.0.0.1 and localhost
            with pytest.raises(StoreRejected, match="certificate"):
                await FencedLock(f"rediss://redis.invalid:{proxy.port}?{query}", "a").try_acquire()
            async with FencedLock(url := f"rediss://localhost:{proxy.port}?{query}", "a"):
                pass
            await aclose(url)

    runner.run(main())
