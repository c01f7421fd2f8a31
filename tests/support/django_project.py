"""Builds the project of the Django and Flask guide from the files that the guide prints."""

import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from support.guides import GUIDES

DATABASE = """
from psycopg.conninfo import conninfo_to_dict
found = conninfo_to_dict({url!r})
DATABASES["default"] = {{"ENGINE": "django.db.backends.postgresql", "NAME": found["dbname"]}}
DATABASES["default"] |= {{key: found.get(key.lower(), "") for key in ("USER", "PASSWORD", "HOST", "PORT")}}
"""


def create_project(folder: Path) -> None:
    """Create the project, whose servers listen on free ports. Blocks that name the same file are joined."""
    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", "."], cwd=folder, check=True)
    add_settings(folder, "INSTALLED_APPS.append('shop')")
    guide = (GUIDES / "django.md").read_text()
    files: dict[str, str] = defaultdict(str)
    for block, name in re.findall(r"^```\w+\n(# (\S+)\n.*?)^```", guide, re.MULTILINE | re.DOTALL):
        files[name] += block.replace(":8000", ":0").replace("app.run(", "app.run(port=0, ")
    for name, code in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(code)


def add_settings(project: Path, code: str) -> None:
    with (project / "mysite/settings.py").open("a") as settings:
        print(code, file=settings)


def use_postgres(project: Path, url: str) -> None:
    add_settings(project, DATABASE.format(url=url))


def migrate(project: Path) -> None:
    subprocess.run([sys.executable, "manage.py", "makemigrations", "shop"], cwd=project, check=True)
    subprocess.run([sys.executable, "manage.py", "migrate"], cwd=project, check=True)
