"""The programs that tests need besides Python: where each comes from, how to find it and how to install it.

`make servers` runs this file. It uses only the standard library, and writes only to the user's cache.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CONDA_FORGE = {
    "redis-6.2": ["redis-server=6.2"],
    "redis-7.4": ["redis-server=7.4"],
    "redis-8.8": ["redis-server=8.8"],
    "valkey-9.1": ["valkey-server=9.1"],
    "kvrocks-2.14": ["kvrocks=2.14"],
    "postgresql-18": ["postgresql=18"],
    "postgresql-14": ["postgresql=14"],
    "mysql-8.0": ["mysql-server=8.0"],
    "mysql-9.6": ["mysql-server=9.6"],
    "etcd-3.4": ["etcd=3.4"],
    "kubernetes-1.34": ["kubernetes-server=1.34", "kubernetes-client=1.34"],
    "consul-1.7": ["consul=1.7"],
    "openjdk-17": ["openjdk=17"],
    "actionlint": ["actionlint"],
    "python-3.12": ["python=3.12"],
    "python-3.13": ["python=3.13"],
    "python-3.14": ["python=3.14"],
    "python-3.15": ["python=3.15"],
}
DEBIAN = [
    "hey",
    "libfaketime",
    "libzookeeper-java",
    "mariadb-server-core",
    "nutcracker",
    "pgbouncer",
    "prometheus",
    "spin",
]
PACKAGES = [*CONDA_FORGE, *DEBIAN]
REDIS_VERSIONS = [package for package in PACKAGES if package.startswith(("redis-", "valkey-"))]
MYSQL_VERSIONS = [package for package in PACKAGES if package.startswith(("mysql-", "mariadb-"))]

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "aioelect" / "servers"

# A Debian package is unpacked, not installed, so its programs need LD_LIBRARY_PATH to find their libraries.
_LAUNCHER = """#!/bin/sh
LD_LIBRARY_PATH="{libraries}" exec "{program}" "$@"
"""


def find_program(name: str, package: str | None = None) -> Path:
    """Find a program that `make servers` installed, or else one in PATH. With `package`, search only that package."""
    for folder in [package] if package else PACKAGES:
        if _is_installed(folder) and (path := CACHE / folder / "bin" / name).exists():
            return path
    if package is None and (found := shutil.which(name)):
        return Path(found)
    raise LookupError(f"{package or name} is not installed: run `make servers`")


def find_jars(package: str, names: list[str]) -> list[Path]:
    """Find the Java libraries of a Debian package. Libraries that were already installed are in /usr/share."""
    if not _is_installed(package):
        raise LookupError(f"{package} is not installed: run `make servers`")
    unpacked = [CACHE / package / "usr/share/java" / f"{name}.jar" for name in names]
    return [jar if jar.exists() else Path("/usr/share/java", jar.name) for jar in unpacked]


def _is_installed(package: str) -> bool:
    return (CACHE / package / "installed").exists()


def _install_from_conda_forge(package: str) -> None:
    if not shutil.which("micromamba"):
        sys.exit(
            "The test servers come from conda-forge, which needs micromamba in PATH. To get it, see\n"
            "https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html"
        )
    options = ["--yes", "--quiet", "--override-channels", "--channel=conda-forge", f"--prefix={CACHE / package}"]
    subprocess.run(["micromamba", "create", *options, *CONDA_FORGE[package]], check=True)


def _install_from_debian(package: str) -> None:
    if not shutil.which("apt-get"):
        sys.exit(f"{package} comes from Debian. Use Debian or Ubuntu, for example in a container.")
    folder = CACHE / package
    (folder / "bin").mkdir(parents=True)
    with tempfile.TemporaryDirectory() as downloads:
        plan = _apt("install", "--simulate", "--no-install-recommends", package, cwd=downloads)
        # Newer releases have promtool in a separate package.
        needed = re.findall(r"^Inst (lib(?!js-)\S+|promtool) ", plan, re.MULTILINE)
        _apt("download", *{package, *needed}, cwd=downloads)
        for archive in Path(downloads).glob("*.deb"):
            subprocess.run(["dpkg-deb", "--extract", archive, folder], check=True)
    libraries = ":".join(map(str, folder.glob("usr/lib/*-linux-*")))
    for program in folder.glob("usr/*bin/*"):
        launcher = folder / "bin" / program.name
        launcher.write_text(_LAUNCHER.format(libraries=libraries, program=program))
        launcher.chmod(0o755)
    for library in folder.glob("usr/lib/*/faketime/*"):
        (folder / "bin" / library.name).symlink_to(library)


def _apt(*args: str, cwd: str) -> str:
    done = subprocess.run(["apt-get", *args], cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stderr}Run `sudo apt-get update`, then try again.")
    return done.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=f"Install the programs that tests need into {CACHE}.")
    parser.add_argument("packages", nargs="*", default=PACKAGES, help=f"default: {' '.join(PACKAGES)}")
    parser.add_argument("--find", metavar="PROGRAM", help="print the path of a program instead")
    args = parser.parse_args()
    if args.find:
        print(find_program(args.find))
        return
    for package in args.packages:
        if package not in PACKAGES:
            parser.error(f"unknown package: {package}")
        if package.startswith("openjdk-") and shutil.which("java"):
            continue  # it is a large download, and any recent Java runs ZooKeeper
        if not _is_installed(package):
            print(f"Installing {package} into {CACHE}", flush=True)
            shutil.rmtree(CACHE / package, ignore_errors=True)
            install = _install_from_debian if package in DEBIAN else _install_from_conda_forge
            install(package)
            (CACHE / package / "installed").touch()


if __name__ == "__main__":
    main()
