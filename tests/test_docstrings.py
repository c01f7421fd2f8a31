"""Runs the docstring examples. They may use `await`, `asyncio`, a client called `redis`, and all of `aioelect`."""

import ast
import asyncio
import doctest
import importlib
import inspect
import pkgutil

import pytest

import aioelect
from support.servers import Server

NAMES = [found.name for found in pkgutil.walk_packages(aioelect.__path__, "aioelect.")]
MODULES = [importlib.import_module(name) for name in NAMES if "_pyinstaller" not in name]  # that needs PyInstaller
DOCSTRINGS = [found for module in MODULES for found in doctest.DocTestFinder().find(module) if found.examples]


@pytest.mark.parametrize("docstring", DOCSTRINGS, ids=lambda docstring: docstring.name)
def test_docstring_example_prints_the_documented_output(
    docstring: doctest.DocTest, server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    redis = server.client()
    public = {name: getattr(aioelect, name) for name in aioelect.__all__}
    names = public | docstring.globs | {"asyncio": asyncio, "redis": redis}
    with asyncio.Runner() as runner:
        for example in docstring.examples:
            code = compile(example.source, docstring.name, "single", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            if inspect.iscoroutine(result := eval(code, names)):  # noqa: S307
                runner.run(result)
            printed = capsys.readouterr().out
            assert doctest.OutputChecker().check_output(example.want, printed, doctest.ELLIPSIS), printed
        runner.run(redis.aclose())
