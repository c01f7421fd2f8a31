"""Real Consul servers."""

import json
import secrets
from typing import Any

import httpx

from support.ensemble import Ensemble, Member
from support.programs import find_program
from support.wait import eventually_sync


class Consul(Ensemble):
    """A cluster of one or more servers. With `acl`, all requests without a token are denied."""

    def __init__(self, members: int = 1, *, acl: bool = False) -> None:
        super().__init__(members)
        self._admin_token = secrets.token_hex(16) if acl else None
        self._http = httpx.Client(verify=False, trust_env=False, timeout=10)  # noqa: S501 - it uses only plain HTTP

    def __exit__(self, *exc_info: object) -> None:
        self._http.close()
        super().__exit__()

    @property
    def urls(self) -> list[str]:
        return [f"http://127.0.0.1:{member.port}" for member in self.members]

    def command(self, member: Member) -> list[str]:
        ports = {
            "http": member.port,
            "https": member.tls_port,
            "server": member.peer_port,
            "serf_lan": member.election_port,
        }
        settings = {
            "server": True,
            "node_name": f"node-{member.number}",
            "bootstrap_expect": len(self.members),
            "data_dir": str(member.data),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "ports": ports | {"dns": -1, "grpc": -1, "serf_wan": -1},
            "retry_join": [f"127.0.0.1:{other.election_port}" for other in self.members if other is not member],
            "retry_interval": "200ms",
            "performance": {"raft_multiplier": 1},
            # A removed server rejoins without a vote, so the next test could not kill another one and keep a majority.
            "autopilot": {"cleanup_dead_servers": False},
            "cert_file": str(self.certificate_file),
            "key_file": str(self.certificate_file),
            "disable_update_check": True,
        }
        if self._admin_token:
            settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": {"master": self._admin_token}}
        path = member.data.with_suffix(".json")
        path.write_text(json.dumps(settings))
        return [str(find_program("consul")), "agent", f"-config-file={path}"]

    def role(self, member: Member) -> str | None:
        try:
            if self._request("GET", "kv/none?consistent", member).status_code != 404:
                return None
            leader = self._request("GET", "status/leader", member).json()
        except httpx.TransportError:
            return None
        return "leader" if leader == f"127.0.0.1:{member.peer_port}" else "follower"

    def put(self, key: str, data: bytes) -> None:
        self._request("PUT", f"kv/{key}", content=data).raise_for_status()

    def delete(self, prefix: str) -> None:
        self._request("DELETE", f"kv/{prefix}?recurse").raise_for_status()

    def new_token(self, prefix: str, policy: str) -> str:
        """Return a token that may "read" or "write" the keys below a prefix."""
        name = secrets.token_hex(4)
        rules = f'key_prefix "{prefix}/" {{ policy = "{policy}" }}'
        # For a few seconds after its start, the server rejects these requests.
        eventually_sync(lambda: self._request("PUT", "acl/policy", json={"Name": name, "Rules": rules}).is_success, 60)
        return str(self._request("PUT", "acl/token", json={"Policies": [{"Name": name}]}).json()["SecretID"])

    def _request(self, method: str, path: str, member: Member | None = None, **options: Any) -> httpx.Response:
        url = f"http://127.0.0.1:{(member or self.leader).port}/v1/{path}"
        return self._http.request(method, url, headers={"X-Consul-Token": self._admin_token or ""}, **options)
