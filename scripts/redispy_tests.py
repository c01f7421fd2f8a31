"""Run redis-py's own tests of its asyncio Lock against `aioelect.redispy.Lock`.

The tests come from redis-py's source package on PyPI, in the version that is installed, and stay in build/. They run
twice: as `lock_class=Lock`, and with `renew=False`, where `timeout` means what it means to redis-py.
"""

from __future__ import annotations

import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
FOLDER = ROOT / "build" / "redis-py"
INSIDE = "tests/test_asyncio/test_lock.py"


def fetched() -> Path:
    """The test file of the installed version; fetched once."""
    release = f"redis-{version('redis')}"
    target = FOLDER / release / "test_lock.py"
    if not target.exists():
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet", "download"]
        wanted = ["--no-deps", "--no-binary", "redis", release.replace("-", "==")]
        subprocess.run([*pip, *wanted, "--dest", str(FOLDER)], check=True)
        target.parent.mkdir(parents=True, exist_ok=True)
        with tarfile.open(next(FOLDER.glob(f"{release}*.tar.gz"))) as package:
            source = package.extractfile(f"{release}/{INSIDE}")
            assert source is not None, f"{release} has no {INSIDE}"
            target.write_bytes(source.read())
    return target


def main() -> int:
    """Run them both ways; the worse exit code."""
    tests = fetched()
    options = ["-q", "-rs", "-p", "scripts.redispy_plugin", "-p", "no:cacheprovider", "-c", "/dev/null"]
    asyncio = ["-o", "asyncio_mode=auto", "-o", f"pythonpath={ROOT}", "--rootdir", str(tests.parent), str(tests)]
    codes = []
    for renew in ("yes", "no"):
        print(f"== redis-py {version('redis')}, renew={renew}", flush=True)
        command = [sys.executable, "-m", "pytest", *options, f"--renew={renew}", *asyncio, *sys.argv[1:]]
        codes.append(subprocess.run(command, cwd=ROOT / "tests", check=False).returncode)
    return max(codes)


if __name__ == "__main__":
    sys.exit(main())
