"""`Workspace`: a snapshot of the project, its mutants, and the copies in which the tests run."""

import compileall
import hashlib
import itertools
import os
import shutil
import tempfile
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from scripts.mutants import lua_and_sql, python
from scripts.mutants.areas import AREAS, TOO_DANGEROUS, Area
from scripts.mutants.mutant import Mutant
from scripts.mutants.session import Session

ROOT = Path(__file__).resolve().parents[2]


class Workspace:
    """Close it to end its sessions and remove its folders.

    Attributes:
        mutants: every mutant, with its area.
    """

    def __init__(self) -> None:
        self.mutants: dict[Mutant, Area] = {}
        self._stack = ExitStack()
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self._snapshot = self._folder / "snapshot"
        self._of_thread = threading.local()
        for name in "aioelect", "tests", "deploy", "docs", "examples":
            shutil.copytree(ROOT / name, self._snapshot / name, ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(ROOT / "pyproject.toml", self._snapshot)
        shutil.copy(Path(__file__).with_name("switches.py"), self._snapshot / "mutant_switches.py")
        self._find_mutants()
        compileall.compile_dir(self._snapshot, quiet=1)

    def digest(self, *paths: str) -> str:
        """Return a hash of the source files in these files or folders of the project."""
        found = [file for path in paths for file in (self._snapshot / path, *(self._snapshot / path).rglob("*"))]
        sources = sorted(file for file in found if file.suffix in (".py", ".lua", ".sql"))
        return hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:16]

    def session(self) -> Session:
        """Return the calling thread's session, which has all tests, and in which no mutant is on."""
        if not hasattr(self._of_thread, "session"):
            session = Session(self._copy(), _paths(AREAS), "server, shared_postgres")
            self._of_thread.session = self._stack.enter_context(closing(session))
        result: Session = self._of_thread.session
        return result

    @contextmanager
    def mutated(self, mutant: Mutant) -> Iterator[Session]:
        """Provide a session in which the mutant is on."""
        if isinstance(mutant.change, int):
            self._set_switches(self.session().folder, on=mutant.change)
            yield self.session()
            self._set_switches(self.session().folder)
            return
        folder = self._copy()
        file = folder / "aioelect" / mutant.file
        file.unlink()  # it is a link to the snapshot
        file.write_text(mutant.change)
        fixtures = "shared_postgres" if file.suffix == ".sql" else "server"
        with closing(Session(folder, _paths([self.mutants[mutant]]), fixtures)) as session:
            yield session
        shutil.rmtree(folder, ignore_errors=True)

    def take_reached(self) -> list[int]:
        """Return the switches that the calling thread's session has reached since the last call."""
        folder = self.session().folder
        reached = (folder / "switches").read_bytes()[1::2]
        self._set_switches(folder)
        return [number for number, is_reached in enumerate(reached) if is_reached]

    def close(self) -> None:
        """End the sessions, and remove the copies."""
        self._stack.close()

    def _find_mutants(self) -> None:
        package = self._snapshot / "aioelect"
        numbers = itertools.count()
        unlisted = set(package.rglob("*.lua"))
        stale = set(TOO_DANGEROUS)
        for area in AREAS:
            for pattern in area.files:
                paths = sorted(package.glob(pattern))
                if not paths:
                    raise SystemExit(f"no file matches {pattern}: update areas.py")
                unlisted -= set(paths)
                for path in paths:
                    file = path.relative_to(package).as_posix()
                    if path.suffix == ".py":
                        source, mutants = python.instrument(file, path.read_text(), numbers)
                        path.write_text(source)
                    else:
                        mutants = lua_and_sql.mutants_of(file, path.read_text())
                    self.mutants |= {mutant: area for mutant in mutants if mutant.function not in TOO_DANGEROUS}
                    stale -= {mutant.function for mutant in mutants}
        self._switch_count = next(numbers)
        if stale:
            raise SystemExit(f"there is no function {stale.pop()} to mutate: update TOO_DANGEROUS in areas.py")
        if unlisted:
            raise SystemExit(f"add {unlisted.pop().relative_to(package)} to areas.py")

    def _copy(self) -> Path:
        folder = Path(tempfile.mkdtemp(dir=self._folder))
        shutil.copytree(self._snapshot, folder, copy_function=os.link, dirs_exist_ok=True)
        (folder / "switches").touch()
        self._set_switches(folder)
        return folder

    def _set_switches(self, folder: Path, on: int | None = None) -> None:
        switches = bytearray(2 * self._switch_count)
        if on is not None:
            switches[2 * on] = 1
        with (folder / "switches").open("r+b") as file:  # truncating it would crash the processes that have mapped it
            file.write(switches)


def _paths(areas: Iterable[Area]) -> list[str]:
    """Return the files and folders that pytest must collect for these areas, without any that another contains."""
    paths = {f"tests/{entry.split()[0]}" for area in areas for entry in area.tests}
    return sorted(path for path in paths if not any(path.startswith(other) for other in paths - {path}))
