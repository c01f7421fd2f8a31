"""Loads the code of the guides, so that a test runs exactly what a reader would copy."""

import re
from pathlib import Path
from types import ModuleType

GUIDES = Path(__file__).parents[2] / "docs/guides"


def load_block(page: str, function: str, replacements: dict[str, str] | None = None) -> ModuleType:
    """Run the block of a guide that defines a function, and return it as a module.

    Each key of `replacements`, such as the address of a server, must occur in the block.
    """
    blocks = re.findall(r"```python\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)
    (code,) = [block for block in blocks if f"def {function}(" in block]
    for old, new in (replacements or {}).items():
        assert old in code, old
        code = code.replace(old, new)
    module = ModuleType(function)
    exec(code, vars(module))  # noqa: S102
    return module
