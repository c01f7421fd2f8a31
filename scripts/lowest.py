"""Print pip requirements that pin each dependency, including those of the extras, to its lower bound.

The extra [kubernetes] needs a newer anyio than the core does. Pass `kubernetes` to get that bound instead of the
core's. If any other package has two bounds, both are printed, so that pip fails and neither stays untested.
"""

import re
import sys
import tomllib
from itertools import chain
from pathlib import Path

# No extra names the guards' drivers, or the SDK that must match opentelemetry-api, so the tests' bounds apply.
FROM_TESTS = ("psycopg", "sqlalchemy", "opentelemetry-sdk")

with (Path(__file__).parent.parent / "pyproject.toml").open("rb") as file:
    settings = tomllib.load(file)
core: list[str] = settings["project"]["dependencies"]
extras: dict[str, list[str]] = settings["project"]["optional-dependencies"]
from_tests = [dependency for dependency in settings["dependency-groups"]["test"] if dependency.startswith(FROM_TESTS)]

overruled = core if sys.argv[1:] == ["kubernetes"] else extras["kubernetes"]
overruled[:] = [dependency for dependency in overruled if not dependency.startswith("anyio")]

for dependency in chain(core, *extras.values(), from_tests):
    if match := re.match(r"([\w-]+(?:\[[\w,-]+\])?)\s*>=\s*([\w.]+)", dependency):
        print(f"{match[1]}=={match[2]}")
    elif not dependency.startswith("aioelect["):
        sys.exit(f"no lower bound in pyproject.toml: {dependency}")
