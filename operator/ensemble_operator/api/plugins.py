"""Checks that the rules and model formats which a spec names are built in or installed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ensemble_operator.api.contradiction import Path
from ensemble_operator.api.faults import format_unknown_choice
from ensemble_runtime.config import ModelFormat, Rule
from ensemble_runtime.config.combining.rules import TRANSFORM_RULE, installed_rules
from ensemble_runtime.config.formats import installed_formats

_RULE_PATHS = ("combination.rule", "outputs.*.rule")
_FORMAT_PATHS = ("members.*.model.format", "members.*.prepare.format", "combination.model.format")


def check_plugin_names(spec: object) -> Iterator[tuple[Path, str]]:
    """Yield the path and message of each unknown name in a spec, which is plain JSON data and may be malformed."""
    for patterns, builtin, installed in (
        (_RULE_PATHS, (*Rule, TRANSFORM_RULE), installed_rules()),
        (_FORMAT_PATHS, ModelFormat, installed_formats()),
    ):
        for path, name in (found for pattern in patterns for found in _find_strings(spec, pattern.split("."))):
            if name not in installed and name.lower() not in map(str.lower, builtin):
                message = format_unknown_choice(name, [str(choice) for choice in installed])
                yield path, f"{message} (a plug-in must be installed where the manifest is checked)"


def _find_strings(value: Any, steps: list[str], path: Path = ()) -> Iterator[tuple[Path, str]]:
    """Yield the strings at a path in which ``*`` matches every list item."""
    if not steps:
        if isinstance(value, str):
            yield path, value
    elif steps[0] == "*":
        for i, item in enumerate(value if isinstance(value, list) else ()):
            yield from _find_strings(item, steps[1:], (*path, i))
    elif isinstance(value, dict):
        yield from _find_strings(value.get(steps[0]), steps[1:], (*path, steps[0]))
