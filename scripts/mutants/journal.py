"""`Journal`: results that are kept in a file, so that an interrupted run can continue."""

import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Generic, TypeVar

T = TypeVar("T", bound=tuple[object, ...])


class Journal(Generic[T]):
    """A mapping from names to named tuples, which appends each change to a file. Any thread may use it."""

    def __init__(self, path: Path, make: Callable[..., T]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self._writing = threading.Lock()
        self._entries = {name: make(*fields) for name, *fields in map(json.loads, path.read_text().splitlines())}

    def get(self, name: str) -> T | None:
        """Return the latest entry with this name."""
        return self._entries.get(name)

    def add(self, name: str, entry: T) -> None:
        """Add or replace an entry."""
        self._entries[name] = entry
        with self._writing, self._path.open("a") as file:
            file.write(json.dumps([name, *entry]) + "\n")
