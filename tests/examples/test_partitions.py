"""examples/partitions.py."""

import pytest

from support.commands import PATIENCE, Command, Shell
from support.servers import Server
from support.wait import eventually


def held(instance: Command) -> int:
    return instance.out.count("acquired") - instance.out.count(": stopped")


@pytest.mark.full
async def test_orders_are_processed_once_and_in_order_despite_a_crash(shell: Shell, server: Server) -> None:
    def done(partition: int) -> list[int]:
        return [int(text.split()[1]) for text in server.call("LRANGE", f"example:{{orders:{partition}}}:done", 0, -1)]

    first = shell.example("partitions.py", server.url)
    await eventually(lambda: held(first) == 4, PATIENCE)
    second = shell.example("partitions.py", server.url)
    await eventually(lambda: held(first) == held(second) == 2, PATIENCE)

    shell.example("partitions.py", server.url, "1000")
    await eventually(lambda: done(0), PATIENCE)
    first.process.kill()
    await eventually(lambda: held(second) == 4 and sum(len(done(n)) for n in range(4)) >= 1000, PATIENCE)
    second.process.terminate()
    assert await second.exited() == 0
    for partition in range(4):
        assert done(partition) == [order for order in range(1000) if order % 10 % 4 == partition]
