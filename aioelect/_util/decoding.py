"""Validates the JSON that is read from a store, which a person or another program may have written."""

import json
from datetime import UTC, datetime
from functools import partial
from types import UnionType
from typing import Any, get_args, get_origin

# These limits keep the sum of a time and a duration within the range of `datetime`.
_MAX_SECONDS = 1e10
_YEARS = range(2, 9000)


def parse_json(text: str | bytes, kind: Any) -> Any:
    """Parse JSON, and validate the result with `typed()`. Raise ValueError if either step fails."""
    try:
        return typed("JSON", kind, json.loads(text))
    except RecursionError:
        raise ValueError("the JSON is nested too deeply") from None


def typed(name: str, kind: Any, value: object) -> Any:
    """Return a JSON value as the type `kind`, such as `tuple[datetime, ...]`. Raise ValueError if it doesn't fit.

    Numbers must not be negative, a float is a duration in seconds, and a union must have the form `X | None`.
    """
    if isinstance(kind, UnionType):
        return None if value is None else typed(name, get_args(kind)[0], value)
    if type(value) is int or type(value) is float:
        if value >= 0 and (value <= _MAX_SECONDS if kind is float else type(value) is kind):
            return value
    elif type(value) is kind:
        return value
    elif kind is datetime and isinstance(value, str) and (time := datetime.fromisoformat(value)).year in _YEARS:
        return time.astimezone(UTC)
    elif get_origin(kind) is tuple and isinstance(value, list):
        return tuple(map(partial(typed, name, get_args(kind)[0]), value))
    elif get_origin(kind) is dict and isinstance(value, dict):
        return {key: typed(name, get_args(kind)[1], item) for key, item in value.items()}
    raise ValueError(f"invalid {name}")
