"""Fill the generated parts of the docs.

The state diagram comes from the table in `_claim/states.py`, the measured figures from docs/performance.json, and the
examples and the ACL line from their files. Run it after changing one of them; a test fails
when it was forgotten. With --check it changes nothing and exits with 1 if something is out of date.
"""

from __future__ import annotations

import inspect
import re
import sys
from pathlib import Path

from aioelect import Elector, FencedLock, Lease, Partitions, Semaphore
from aioelect._claim.states import TABLE

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "benchmarks"), str(ROOT / "tests")]

import bench.cases  # noqa: E402, F401 - importing makes them known
from bench import page, results, stage  # noqa: E402

DOCS = ROOT / "docs"


def diagram() -> str:
    """The transitions as a mermaid state diagram."""
    lines = ["```mermaid", "stateDiagram-v2", "    [*] --> Held"]
    for state, event, after in TABLE:
        if event == "any":
            continue
        target, _, reason = after.partition(" ")
        label = f"{event} {reason}".strip()
        lines.append(f"    {state} --> {target}: {label}")
    lines += ["    Releasing --> [*]", "    Ended --> [*]", "```"]
    return "\n".join(lines)


def example(name: str) -> dict[str, str]:
    """One example, whole."""
    return {name: f"```python\n{(ROOT / 'examples' / f'{name}.py').read_text().strip()}\n```"}


def options(*primitives: type) -> str:
    """What each takes, from its docstring."""
    lines: list[str] = []
    for kind in primitives:
        text = (inspect.getdoc(kind) or "").partition("Args:\n")[2].partition("\n\n")[0]
        lines += ["", f"### {kind.__name__}", "", "| option | default | what it does |", "|---|---|---|"]
        parameters = inspect.signature(kind).parameters
        as_for: list[str] = []
        for entry in re.findall(r"^    (\w.*?)(?=^    \w|\Z)", text, re.DOTALL | re.MULTILINE):
            name, _, what = " ".join(entry.split()).partition(": ")
            if "," in name:
                as_for.append(f"`{name}`: ".replace(", ", "`, `") + what.removesuffix("."))
                continue
            given = parameters[name].default if name in parameters else None
            default = "" if given in (None, inspect.Parameter.empty) else f"`{given:g}`"
            lines.append(f"| `{name}` | {default} | {what} |")
        lines += ["", f"And {'; '.join(as_for)}."] if as_for else []
    return "\n".join(lines[1:])


def pages() -> dict[Path, dict[str, str]]:
    """What is generated, by page and mark."""
    acl = f"```\n{(DOCS / 'acl.txt').read_text().strip()}\n```"
    run, cases = results.load(DOCS / "performance.json"), stage.cases()
    return {
        DOCS / "architecture.md": {"states": diagram()},
        DOCS / "critical-section.md": example("critical_section"),
        DOCS / "nightly.md": example("nightly"),
        DOCS / "operations.md": {"acl": acl},
        DOCS / "options.md": {"options": options(Elector, FencedLock, Semaphore, Partitions, Lease)},
        DOCS / "performance.md": {"performance": page.readme(run)},
        ROOT / "benchmarks" / "results.md": {
            "where": page.where(run),
            "targets": page.targets(run),
            "growth": page.growth(run),
            "figures": page.figures(run, cases),
            "definitions": page.definitions(run, cases),
        },
        DOCS / "scheduler.md": example("scheduler"),
        DOCS / "web-service.md": example("fastapi_app") | example("aiohttp_app"),
    }


def filled(path: Path, parts: dict[str, str]) -> str:
    """A page with every generated part made anew."""
    text = path.read_text()
    for name, part in parts.items():
        before, mark, rest = text.partition(f"<!-- generated: {name} -->\n")
        _, end, after = rest.partition("<!-- end -->")
        if not (mark and end):
            raise SystemExit(f"{path.name} has no place for the generated part {name!r}")
        text = f"{before}{mark}{part}\n{end}{after}"
    return text


def main() -> int:
    """Write the pages, or check them."""
    stale = {path: text for path, parts in pages().items() if (text := filled(path, parts)) != path.read_text()}
    for path, text in stale.items():
        if "--check" in sys.argv:
            print(f"{path} is out of date: run scripts/make_docs.py", file=sys.stderr)
        else:
            path.write_text(text)
    return int(bool(stale) and "--check" in sys.argv)


if __name__ == "__main__":
    raise SystemExit(main())
