"""`Mutant`: one small change of one file."""

from collections import Counter
from typing import NamedTuple


class Mutant(NamedTuple):
    """A change of a file in aioelect/. Its name quotes the code, so that it stays the same when lines move.

    Attributes:
        change: for Lua and SQL, the whole changed file. For Python, the number of the switch that turns the change on.
    """

    file: str
    line: int
    function: str
    description: str
    change: str | int

    @property
    def name(self) -> str:
        """The name by which the results and harmless.toml refer to this mutant."""
        return ": ".join(filter(None, [self.file, self.function, self.description]))

    def __str__(self) -> str:
        return self.name.replace(":", f":{self.line}:", 1)


def numbered(mutants: list[Mutant]) -> list[Mutant]:
    """Sort the mutants of a file by line, and number those that would have the same name."""
    seen = Counter[str]()
    result = []
    for mutant in sorted(mutants, key=lambda mutant: mutant.line):
        seen[mutant.name] += 1
        suffix = f" #{seen[mutant.name]}" if seen[mutant.name] > 1 else ""
        result.append(mutant._replace(description=mutant.description + suffix))
    return result
