"""The script that prepares the package's description and addresses for PyPI."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "scripts/for_pypi.py"
SITE = "https://owner.github.io/name/"


def prepare(folder: Path, readme: str) -> subprocess.CompletedProcess[str]:
    (folder / "README.md").write_text(readme)
    (folder / "pyproject.toml").write_text('[project]\nname = "aioelect"\n')
    command = [sys.executable, str(SCRIPT), "owner/name", "v1.0.0rc1", SITE]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("relative", "absolute"),
    [
        ("[`Lease`](docs/locks.md#leases)", f"[`Lease`]({SITE}docs/locks.html#leases)"),
        ("[index](docs/README.md)", f"[index]({SITE}docs/index.html)"),
        ("[label]: CHANGELOG.md", f"[label]: {SITE}CHANGELOG.html"),
        ("[MIT](LICENSE)", "[MIT](https://github.com/owner/name/blob/v1.0.0rc1/LICENSE)"),
        ("![demo](docs/a.svg)", "![demo](https://raw.githubusercontent.com/owner/name/v1.0.0rc1/docs/a.svg)"),
    ],
    ids=["page", "index", "definition", "file", "picture"],
)
def test_relative_link_becomes_absolute(relative: str, absolute: str, tmp_path: Path) -> None:
    prepare(tmp_path, relative).check_returncode()
    assert (tmp_path / "README.md").read_text() == absolute


def test_code_and_other_links_are_unchanged(tmp_path: Path) -> None:
    readme = "[Redis](https://redis.io), [above](#install), `jobs[0](run)`\n\n```python\njobs[0](run)\n```\n"
    prepare(tmp_path, readme).check_returncode()
    assert (tmp_path / "README.md").read_text() == readme


def test_metadata_links_to_the_site_and_the_repository(tmp_path: Path) -> None:
    prepare(tmp_path, "pip install aioelect").check_returncode()
    urls = tomllib.loads((tmp_path / "pyproject.toml").read_text())["project"]["urls"]
    assert urls["Documentation"] == SITE
    assert urls["Source"] == "https://github.com/owner/name"


@pytest.mark.parametrize("readme", ["pip install path/to/aioelect", "aioelect is not on PyPI yet."])
def test_readme_that_installs_from_a_clone_is_refused(readme: str, tmp_path: Path) -> None:
    done = prepare(tmp_path, readme)
    assert done.returncode == 1
    assert "Before the first release" in done.stderr
