"""Six instances of a service call an API that allows 3 calls at a time.

    python examples/api_limit.py

A small server counts concurrent calls, and six instances call it under a `Semaphore`. After every 50 calls, one
instance is killed and replaced. The server never sees more than 3 calls at a time.

Environment variables: REDIS_URL; TTL (default 3 s); TIMEOUT (10 s), the limit of one call; KILLS (10), the number of
instances to kill.
"""

import asyncio
import os
import sys
from contextlib import closing, suppress

from redis.asyncio import Redis

from aioelect import Semaphore

PERMITS = 3
TTL = float(os.environ.get("TTL", "3"))
TIMEOUT = float(os.environ.get("TIMEOUT", "10"))


class Api:
    """A fake API server, which counts concurrent calls."""

    def __init__(self) -> None:
        self.in_progress = self.peak = self.calls = 0
        self.next_fifty_calls = asyncio.Event()

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Respond after 50 ms, unless the caller disconnects first."""
        self.calls += 1
        self.in_progress += 1
        self.peak = max(self.peak, self.in_progress)
        if self.calls % 50 == 0:
            self.next_fifty_calls.set()
        try:
            async with asyncio.timeout(0.05):
                await reader.read()  # returns when the caller disconnects
        except TimeoutError:
            writer.write(b"done\n")
        finally:
            self.in_progress -= 1
            writer.close()


async def call(port: int) -> None:
    """Call the API once."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):  # even a cancelled call must end before its permit is released
        await reader.readline()
    await writer.wait_closed()


async def call_repeatedly(port: int) -> None:
    """Run one instance of the service, until the API server is gone."""
    redis = Redis.from_url(os.environ.get("REDIS_URL", "redis://localhost"))
    limit = Semaphore(redis, "api", permits=PERMITS, ttl=TTL)
    with suppress(ConnectionError):
        while True:
            try:
                async with limit, asyncio.timeout(TIMEOUT):  # a call that hangs must not keep its permit
                    await call(port)
            except TimeoutError:
                print("the API has not responded", flush=True)


async def main() -> None:
    """Start the server and the instances, and kill an instance after every 50 calls."""
    api = Api()
    server = await asyncio.start_server(api.respond, "127.0.0.1", 0)
    port = str(server.sockets[0].getsockname()[1])
    instances: list[asyncio.subprocess.Process] = []
    try:
        while len(instances) < 6:
            instances.append(await asyncio.create_subprocess_exec(sys.executable, __file__, port))
        for _ in range(int(os.environ.get("KILLS", "10"))):
            await api.next_fifty_calls.wait()
            api.next_fifty_calls.clear()
            victim = instances.pop(0)
            victim.kill()
            await victim.wait()
            instances.append(await asyncio.create_subprocess_exec(sys.executable, __file__, port))
            print(f"killed an instance; {api.calls} calls so far, at most {api.peak} at a time", flush=True)
    finally:
        for instance in instances:
            with suppress(ProcessLookupError):  # Ctrl-C reaches the instances too
                instance.terminate()
        for instance in instances:
            await instance.wait()
        server.close()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(call_repeatedly(int(sys.argv[1])) if sys.argv[1:] else main())
