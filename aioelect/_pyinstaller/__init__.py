"""The hook for PyInstaller, which finds this package through the `pyinstaller40` entry point."""

from pathlib import Path


def hook_dirs() -> list[str]:
    """Return the directory that contains the hook."""
    return [str(Path(__file__).parent)]
