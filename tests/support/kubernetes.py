"""A real Kubernetes API server, and namespaces in which a service account has the Role of deploy/kubernetes."""

import asyncio
import json
import secrets
import signal
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Self

import httpx2
import lightkube
import trustme

from support.etcd import Etcd
from support.processes import freeze, spawn
from support.programs import find_program
from support.proxy import Proxy
from support.servers import free_port
from support.wait import eventually_sync

MANIFESTS = Path(__file__).parents[2] / "deploy" / "kubernetes"


class ApiServer:
    """kube-apiserver with its own etcd. Use it as a context manager."""

    def __enter__(self) -> Self:
        self.port = free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        with ExitStack() as stack:
            self.etcd = stack.enter_context(Etcd())
            self.folder = self.etcd.folder
            authority = trustme.CA()
            authority.cert_pem.write_to_path(self.folder / "ca.crt")
            authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(self.folder / "server.pem")
            self.tls = ssl.create_default_context(cafile=self.folder / "ca.crt")
            self._token = secrets.token_hex(16)
            (self.folder / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
            self.admin_kubeconfig = self.write_kubeconfig(self.url, "default", {"token": self._token})
            stack.callback(self.kill)
            self.start()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def start(self) -> None:
        """Start the server, and block until it is ready, which takes several seconds."""
        argv = [
            str(find_program("kube-apiserver")),
            f"--etcd-servers={self.etcd.urls[0]}",
            "--bind-address=127.0.0.1",
            "--advertise-address=192.0.2.1",  # unused, but without it the machine needs a default route
            f"--secure-port={self.port}",
            "--tls-cert-file=server.pem",
            "--tls-private-key-file=server.pem",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=server.pem",
            "--service-account-signing-key-file=server.pem",
            "--feature-gates=WatchList=false",  # etcd 3.4 is too old for it
        ]
        with (self.folder / "apiserver.log").open("ab") as log:
            self._process = spawn(argv, cwd=self.folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        eventually_sync(self._is_ready, timeout=120)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def pause(self) -> None:
        freeze(self._process)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def get(self, path: str, token: str | None = None) -> httpx2.Response:
        """Send a GET request, by default as the administrator."""
        headers = {"Authorization": f"Bearer {token or self._token}"}
        return httpx2.get(self.url + path, headers=headers, verify=self.tls, trust_env=False, timeout=30)

    def write_kubeconfig(self, url: str, namespace: str, user: dict[str, object]) -> Path:
        cluster = {"server": url, "certificate-authority": str(self.folder / "ca.crt")}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": namespace}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": user}],
        }
        path = self.folder / f"kubeconfig-{secrets.token_hex(4)}"
        path.write_text(json.dumps(config))
        return path

    def _is_ready(self) -> bool:
        assert self._process.poll() is None, (self.folder / "apiserver.log").read_text()[-2000:]
        try:
            return self.get("/readyz").is_success
        except httpx2.TransportError:
            return False


class Kubernetes:
    """A new namespace. Use `KubernetesStore(kubernetes.client)`, or set KUBECONFIG to `kubernetes.kubeconfig`."""

    def __init__(self, server: ApiServer) -> None:
        self.server = server
        self.namespace = f"test-{secrets.token_hex(4)}"
        self._leases = f"/apis/coordination.k8s.io/v1/namespaces/{self.namespace}/leases"
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("create", "--validate=false", f"--filename={MANIFESTS / 'role.yaml'}")
        self.token = self.kubectl("create", "token", "app").strip()
        self.kubeconfig = server.write_kubeconfig(server.url, self.namespace, {"token": self.token})
        eventually_sync(lambda: server.get(f"{self._leases}/none", self.token).status_code == 404, timeout=30)

    def client(self, via: Proxy | None = None, **options: Any) -> lightkube.AsyncClient:
        """Create a client that authenticates as the service account, optionally through a `proxy()`."""
        config = lightkube.KubeConfig.from_file(self.kubeconfig)
        if via:
            config.clusters["test"].server = f"http://127.0.0.1:{via.port}"
        return lightkube.AsyncClient(config, trust_env=False, **options)

    def proxy(self) -> Proxy:
        """Create a fault proxy whose rules see plain HTTP."""
        return _PlainProxy(self.server)

    def kubectl(self, *args: str, stdin: str = "", check: bool = True) -> str:
        """Run kubectl in this namespace, as the administrator."""
        options = [f"--kubeconfig={self.server.admin_kubeconfig}", f"--cache-dir={self.server.folder / 'cache'}"]
        argv = [str(find_program("kubectl")), *options, f"--namespace={self.namespace}", *args]
        done = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def allow(self, verb: str, *, allowed: bool = True) -> None:
        """Add a verb such as "list" to the Role, or remove the verb if `allowed` is False."""
        role = json.loads(self.kubectl("get", "role", "aioelect", "--output=json"))
        verbs = set(role["rules"][0]["verbs"])
        role["rules"][0]["verbs"] = list(verbs | {verb} if allowed else verbs - {verb})
        self.kubectl("replace", "--validate=false", "--filename=-", stdin=json.dumps(role))
        can_i = "auth", "can-i", verb, "leases", f"--token={self.token}"
        eventually_sync(lambda: self.kubectl(*can_i, check=False).startswith("yes") == allowed, timeout=30)

    def spec(self, name: str) -> dict[str, Any]:
        """Return the spec of a Lease, or an empty dictionary if the Lease does not exist."""
        return dict(self.server.get(f"{self._leases}/{name}").json().get("spec", {}))

    @contextmanager
    def scheduler(self, name: str, **settings: str) -> Iterator["subprocess.Popen[bytes]"]:
        """Run a kube-scheduler, which campaigns for a Lease with client-go. Settings are like `retry_period="1s"`."""
        settings = {"resource_namespace": self.namespace, "resource_name": name, **settings}
        argv = [str(find_program("kube-scheduler")), f"--kubeconfig={self.server.admin_kubeconfig}", "--secure-port=0"]
        argv += [f"--leader-elect-{key.replace('_', '-')}={value}" for key, value in settings.items()]
        path = self.server.folder / f"scheduler-{secrets.token_hex(4)}.log"
        with path.open("wb") as log, spawn(argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process:
            try:
                eventually_sync(lambda: "attempting to acquire leader lease" in path.read_text().lower(), timeout=40)
                yield process
            finally:
                process.kill()


class _PlainProxy(Proxy):
    def __init__(self, server: ApiServer) -> None:
        super().__init__(server, raw=True)
        self._server = server

    async def dial(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self._server.port, ssl=self._server.tls)
