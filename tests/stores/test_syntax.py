"""The servers can parse our Lua and SQL. `make mutants` doesn't count a mutant as killed if it fails these tests."""

from pathlib import Path

import aioelect
from aioelect.stores import PostgresStore
from support.postgres import execute
from support.servers import Server


def test_each_lua_file_compiles(server: Server) -> None:
    files = list(Path(aioelect.__file__).parent.rglob("*.lua"))
    assert files
    for file in files:
        server.call("SCRIPT", "LOAD", file.read_bytes())


def test_sql_compiles(postgres: str) -> None:
    execute(postgres, ";".join(PostgresStore(postgres).ddl))
