"""A real Prometheus server and promtool, for the tests of the metrics, alerts and dashboard."""

from __future__ import annotations

import json
import subprocess
import tempfile
import urllib.parse
import urllib.request
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from support.processes import spawn
from support.programs import find_program
from support.servers import free_port
from support.wait import eventually_sync

ROOT = Path(__file__).resolve().parent.parent.parent
RULES = ROOT / "deploy" / "prometheus" / "aioelect.rules.yml"
SCRAPE_INTERVAL = 30  # the longest interval that the rules allow


def promtool(*args: str, cwd: Path | None = None) -> str:
    """Run promtool, check that it succeeds, and return its output."""
    done = subprocess.run([find_program("promtool"), *args], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def check_alerts(scrapes: Sequence[Mapping[str, str]], expected: Mapping[str, Sequence[str]]) -> None:
    """Replay scrapes through the rules, and check the results of queries at the time of the last scrape.

    Args:
        scrapes: the text of each instance's metrics, for every `SCRAPE_INTERVAL` from the Unix time 0.
        expected: for each query, the label sets that it must return, such as '{name="shop"}', each with the value 1.
    """
    queries = [
        {
            "expr": query,
            "eval_time": f"{(len(scrapes) - 1) * SCRAPE_INTERVAL}s",
            "exp_samples": [{"labels": labels, "value": 1} for labels in label_sets],
        }
        for query, label_sets in expected.items()
    ]
    interval = f"{SCRAPE_INTERVAL}s"
    test = {"interval": interval, "input_series": _input_series(scrapes), "promql_expr_test": queries}
    with tempfile.TemporaryDirectory(prefix="promtool-") as folder:
        file = Path(folder) / "test.yml"
        file.write_text(json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": [test]}))
        promtool("test", "rules", str(file))


def _input_series(scrapes: Sequence[Mapping[str, str]]) -> list[dict[str, str]]:
    """Convert aioelect's series to promtool's notation. As in Prometheus, a missing series is stale at once."""
    values: dict[str, list[str]] = defaultdict(lambda: ["stale"] * len(scrapes))
    for step, instances in enumerate(scrapes):
        for instance, text in instances.items():
            for line in text.splitlines():
                if line.startswith("aioelect_"):
                    series, _, value = line.rpartition(" ")
                    values[series.replace("{", f'{{instance="{instance}",', 1)][step] = value
    return [{"series": series, "values": " ".join(each)} for series, each in values.items()]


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
