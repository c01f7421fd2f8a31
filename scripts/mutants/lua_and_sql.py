"""Lists the mutants of a Lua or SQL file. Each has one condition negated, or one write removed."""

import re
from collections.abc import Iterator
from typing import NamedTuple

from scripts.mutants.mutant import Mutant, numbered

_LUA_CONDITION = re.compile(r"\b(?:if|elseif|while) ")
# A call is a write if it sends one of these commands, or if nothing uses its result.
_LUA_WRITE = re.compile(
    r"redis\.p?call(?=\('(?:SET|DEL|PEXPIRE|HSET|HDEL|ZADD|ZREM|PUBLISH)')"
    r"|(?:^ *|then |else |do |return (?=publish))(?P<function>\w+)(?=\()",
    re.MULTILINE,
)
# A removed write still reports success, so that only a test of its effect can notice it.
_LUA_SKIP = "local function skip() return 1 end\n"
_SQL_SKIP = "PERFORM 1"
# WHEN may also be followed by a value or by the names of errors, which are not conditions.
_SQL_CONDITION = re.compile(r"\b(?:IF|ELSIF|WHERE|WHEN(?! '| [a-z]\w+ OR )) ")
_SQL_CONDITION_END = r";|\$\$|\b(?:THEN|LOOP|ORDER BY|LIMIT|FOR UPDATE|RETURNING)\b"
_SQL_WRITE = re.compile(r"^ +(?=(?:INSERT|UPDATE|DELETE|PERFORM|CALL) )", re.MULTILINE)


class Edit(NamedTuple):
    """A change of the code from `start` to `end`, and the whole source after that change."""

    verb: str
    start: int
    end: int
    source: str


def mutants_of(file: str, source: str) -> list[Mutant]:
    """Return the mutants of a file, from top to bottom."""
    code = re.sub(r"--.*", lambda comment: " " * len(comment[0]), source)  # the same positions, without comments
    edits = _lua_edits(source, code) if file.endswith(".lua") else _sql_edits(source, code)
    mutants = []
    for edit in sorted(edits, key=lambda edit: edit.start):
        quote = " ".join(code[edit.start : edit.end].replace("{schema}.", "").split())
        routines = re.findall(r"(?:FUNCTION|PROCEDURE) \{schema\}\.(\w+)", code[: edit.start])
        line = code.count("\n", 0, edit.start) + 1
        description = f"{edit.verb} {quote[:70].rstrip()}"
        mutants.append(Mutant(file, line, routines[-1] if routines else "", description, edit.source))
    return numbered(mutants)


def _lua_edits(source: str, code: str) -> Iterator[Edit]:
    for match in _LUA_CONDITION.finditer(code):
        start = match.end()
        end = _find_end(code, start, r"\b(?:then|do)\b")
        yield Edit("negate", start, end, f"{source[:start]}not ({source[start:end]}) {source[end:]}")
    for match in _LUA_WRITE.finditer(code):
        start = match.start("function") if match["function"] else match.start()
        end = _find_end(code, match.end() + 1, r"\)") + 1
        yield Edit("remove", start, end, f"{_LUA_SKIP}{source[:start]}skip{source[match.end() :]}")


def _sql_edits(source: str, code: str) -> Iterator[Edit]:
    for match in _SQL_CONDITION.finditer(code):
        start = match.end()
        end = _find_end(code, start, _SQL_CONDITION_END)
        yield Edit("negate", start, end, f"{source[:start]}({source[start:end]}) IS NOT TRUE {source[end:]}")
    for match in _SQL_WRITE.finditer(code):
        start = match.end()
        end = _find_end(code, start, ";")
        yield Edit("remove", start, end, f"{source[:start]}{_SQL_SKIP}{source[end:]}")


def _find_end(code: str, start: int, terminator: str) -> int:
    """Return where the first terminator outside of parentheses is, or the parenthesis that encloses `start` closes."""
    depth = 0
    for match in re.compile(rf"'[^']*'|(?P<end>{terminator}|\))|\(").finditer(code, start):
        if match["end"] and depth == 0:
            return match.start()
        depth += {"(": 1, ")": -1}.get(match[0], 0)
    raise ValueError(f"no end found for: {code[start : start + 70]}")
