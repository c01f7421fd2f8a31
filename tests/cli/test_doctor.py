"""`aioelect doctor`."""

import json
from collections.abc import Callable

from support.commands import Shell
from support.servers import Server
from support.topologies import Cluster, SentinelGroup


async def examine(shell: Shell, url: str, code: int) -> dict[str, str]:
    doctor = await shell.call("doctor", "--json", "--store", url, code=code)
    return {finding["check"]: finding["severity"] for finding in json.loads(doctor.out)}


async def test_healthy_server_passes_and_keeps_no_permanent_key(shell: Shell, server: Server) -> None:
    assert "appendonly is off" in (await shell.call("doctor")).out
    assert all(server.call("PTTL", key) != -1 for key in server.call("KEYS", "*"))


async def test_eviction_policy_is_an_error(shell: Shell, make_server: Callable[..., Server]) -> None:
    server = make_server(maxmemory="100mb", maxmemory_policy="volatile-lru", appendonly="yes")
    findings = await examine(shell, server.url, 2)
    assert (findings["eviction"], findings["persistence"]) == ("error", "ok")


async def test_master_with_replicas_is_a_warning_and_a_replica_an_error(
    shell: Shell, own_server: Server, replica: Server
) -> None:
    assert (await examine(shell, own_server.url, 1))["replicas"] == "warning"
    assert (await examine(shell, replica.url, 2))["replicas"] == "error"


async def test_missing_permissions_are_reported(shell: Shell, own_server: Server) -> None:
    own_server.call("ACL", "SETUSER", "default", "resetchannels", "-info")
    assert await examine(shell, own_server.url, 1) == {"lock": "ok", "rights": "warning", "settings": "note"}
    own_server.call("ACL", "SETUSER", "default", "-@scripting")
    assert (await examine(shell, own_server.url, 2))["lock"] == "error"


async def test_each_master_of_a_cluster(shell: Shell, shared_cluster: Cluster) -> None:
    doctor = shell.aioelect("doctor", f"--store=redis+cluster://127.0.0.1:{shared_cluster.nodes[0].port}")
    assert await doctor.exited() < 2
    assert doctor.out.count("noeviction") == 3 and "may use" in doctor.out


async def test_master_is_found_through_sentinel(shell: Shell, sentinel: SentinelGroup) -> None:
    url = f"redis+sentinel://127.0.0.1:{sentinel.sentinels[0].port}/{sentinel.name}"
    assert (await examine(shell, url, 1))["replicas"] == "warning"
