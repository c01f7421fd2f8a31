"""A real Prometheus server and promtool, for the tests of the metrics, alerts and dashboard."""

from __future__ import annotations

import json
import subprocess
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from support.processes import spawn
from support.programs import find_program
from support.servers import free_port
from support.wait import eventually_sync

ROOT = Path(__file__).resolve().parent.parent.parent
RULES = ROOT / "deploy" / "prometheus" / "aioelect.rules.yml"


def promtool(*args: str, cwd: Path | None = None) -> str:
    """Run promtool, check that it succeeds, and return its output."""
    done = subprocess.run([find_program("promtool"), *args], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Prometheus:
    """A Prometheus server that scrapes and evaluates its rules every second. Use it as a context manager."""

    def __init__(self, targets: Sequence[int], rules: str) -> None:
        self._targets = targets
        self._rules = rules

    def __enter__(self) -> Self:
        binary = find_program("prometheus")
        self._folder = tempfile.TemporaryDirectory(prefix="prometheus-")
        folder = Path(self._folder.name)
        (folder / "rules.yml").write_text(self._rules)
        targets = [f"127.0.0.1:{port}" for port in self._targets]
        config = {
            "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "workers", "static_configs": [{"targets": targets}]}],
        }
        (folder / "prometheus.yml").write_text(json.dumps(config))  # JSON is valid YAML
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        self._log = (folder / "log").open("wb")
        self._process = spawn(
            [
                binary,
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'data'}",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=self._log,
            stderr=self._log,
        )
        try:
            eventually_sync(self._ready, timeout=20)
        except AssertionError:
            self._end()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._end()

    def query(self, expr: str) -> list[dict[str, Any]]:
        """Return the current result of a PromQL expression."""
        found: list[dict[str, Any]] = self._get("query", query=expr)["result"]
        return found

    def firing(self) -> set[str]:
        """Return the names of the alerts that are firing."""
        return {alert["labels"]["alertname"] for alert in self._get("alerts")["alerts"] if alert["state"] == "firing"}

    def _get(self, path: str, **parameters: object) -> Any:
        url = f"{self.url}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=10) as response:  # noqa: S310 - a local URL
            body = json.load(response)
        assert body["status"] == "success", body
        return body["data"]

    def _ready(self) -> bool:
        assert self._process.poll() is None, Path(self._log.name).read_text()
        try:
            with urllib.request.urlopen(f"{self.url}/-/ready", timeout=1) as response:  # noqa: S310 - a local URL
                return bool(response.status == 200)
        except OSError:
            return False

    def _end(self) -> None:
        self._process.kill()
        self._process.wait()
        self._log.close()
        self._folder.cleanup()
