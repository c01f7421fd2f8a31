"""Loads the code of the guides, so that a test runs exactly what a reader would copy."""

import re
from pathlib import Path
from types import ModuleType

GUIDES = Path(__file__).parents[2] / "docs/guides"


def read_block(page: str, text: str, replacements: dict[str, str] | None = None) -> str:
    """Return the code of the only block of a guide that contains `text`.

    Each key of `replacements`, such as the address of a server, must occur in the block.
    """
    blocks: list[str] = re.findall(r"```python\n(.*?)```", (GUIDES / page).read_text(), re.DOTALL)
    (code,) = [block for block in blocks if text in block]
    return replace_all(code, replacements or {})


def replace_all(code: str, replacements: dict[str, str]) -> str:
    """Replace each key with its value, and fail if a key doesn't occur."""
    for old, new in replacements.items():
        assert old in code, old
        code = code.replace(old, new)
    return code


def load_block(page: str, function: str, replacements: dict[str, str] | None = None) -> ModuleType:
    """Run the block of a guide that defines a function, and return it as a module. See `read_block()`."""
    module = ModuleType(function)
    exec(read_block(page, f"def {function}(", replacements), vars(module))  # noqa: S102
    return module
