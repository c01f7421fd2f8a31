"""Gives servers an incorrect wall clock, using libfaketime."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from support.programs import find_program


class WrongClock:
    """A wall clock that is `ahead` seconds fast. It applies to servers that are started with its `environment`."""

    def __init__(self) -> None:
        library = find_program("libfaketime.so.1")
        self._folder = Path(tempfile.mkdtemp(prefix="aioelect-clock-"))
        self._file = self._folder / "time"
        self._earlier_files = _shared_memory_files()  # in a PID namespace, their processes would seem to have ended
        self.ahead = 0.0
        self.step(0.0)
        self.environment = {
            "LD_PRELOAD": str(library),
            "FAKETIME_TIMESTAMP_FILE": str(self._file),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }

    def step(self, seconds: float) -> None:
        """Move the clock forward. A server that caches the time may see the change a few milliseconds later."""
        self.ahead += seconds
        # Replace the file atomically, so that a reader never sees a partial write.
        fresh = self._file.with_suffix(".new")
        fresh.write_text(f"{self.ahead:+.3f}s\n")
        fresh.replace(self._file)

    @asynccontextmanager
    async def running(self, speed: float) -> AsyncIterator[None]:
        """Run the clock at `speed` times the real rate for the duration of the block."""

        async def run() -> None:
            last = time.monotonic()
            while True:
                await asyncio.sleep(0.01)
                now = time.monotonic()
                self.step((now - last) * (speed - 1))
                last = now

        task = asyncio.create_task(run())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait({task})

    def close(self) -> None:
        """Remove the temporary files."""
        shutil.rmtree(self._folder, ignore_errors=True)
        for left in _shared_memory_files() - self._earlier_files:
            # A server that was killed leaves its shared memory files behind.
            if not Path("/proc", left.name.rpartition("_")[2]).exists():
                left.unlink(missing_ok=True)


def _shared_memory_files() -> set[Path]:
    return set(Path("/dev/shm").glob("*faketime_*"))  # noqa: S108 - nothing is created here
