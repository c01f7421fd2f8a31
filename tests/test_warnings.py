"""The warning filters in pyproject.toml."""

import warnings

import pytest

DEPRECATIONS = [DeprecationWarning("old"), PendingDeprecationWarning("old"), UserWarning("This is\ndeprecated")]


def warn(warning: Warning, module: str) -> None:
    with warnings.catch_warnings(record=True):
        warnings.warn_explicit(warning, type(warning), "file.py", 1, module)


@pytest.mark.parametrize("warning", DEPRECATIONS)
def test_deprecation_is_an_error_only_if_our_code_causes_it(warning: Warning) -> None:
    warn(warning, "celery.app")
    for module in "aioelect", "aioelect.fastapi", "examples.live", "support.proxy", __name__:
        with pytest.raises(type(warning)):
            warn(warning, module)


def test_leak_is_an_error_in_any_package() -> None:
    with pytest.raises(ResourceWarning):
        warn(ResourceWarning("unclosed socket"), "redis.connection")
