"""Converts pydantic's errors into messages that state the expected value."""

from __future__ import annotations

import difflib
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Any

from pydantic import BaseModel, ValidationError

from ensemble_operator.api.contradiction import KIND, Path
from ensemble_operator.api.document import Fault
from ensemble_operator.api.schema import structural

_EXCERPT_LENGTH = 60
_PATTERNS = {
    r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$": "lower-case letters, digits and '-', with '-' at neither end",
    r"^[a-z]([-a-z0-9]*[a-z0-9])?$": "lower-case letters, digits and '-', beginning with a letter, no '-' at the end",
    r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$": "lower-case letters, digits, '-' and '.', with a letter or digit at both ends",
    r"^[A-Za-z0-9_.:/-]+$": "letters, digits and _ . : / -",
    r"^[A-Za-z0-9][A-Za-z0-9_.:-]*$": "letters, digits and _ . : -, beginning with a letter or digit",
    r"^[A-Za-z][A-Za-z0-9]*$": "letters and digits, beginning with a letter",
    r"^[0-9a-f]{64}$": "64 lower-case hexadecimal digits, as sha256sum prints them",
    r"^[a-z][a-z0-9+.-]*://.+": "a URI such as file://./model.onnx, https://host/model.pt2 or s3://bucket/model.pt",
}
_EXPECTED = {
    "string_type": "a string (quote it if it looks like a number or a date)",
    "int_type": "an integer",
    "int_from_float": "an integer",
    "float_type": "a number",
    "bool_type": "true or false",
    "tuple_type": "a list",
    "list_type": "a list",
    "dict_type": "a mapping",
    "model_type": "a mapping",
    "finite_number": "a finite number",
    "greater_than": "more than {gt:g}",
    "greater_than_equal": "at least {ge}",
    "less_than": "less than {lt:g}",
    "less_than_equal": "at most {le}",
    "string_too_long": "at most {max_length} characters",
    "too_short": "at least {min_length} of them",
    "too_long": "at most {max_length} of them",
}
"""The expected value by pydantic's error type, as a template for the error's context."""


def explain(error: ValidationError, model: type[BaseModel]) -> Iterator[Fault]:
    """Yield one fault for each error in a document of this model."""
    schema = _schema(model)
    for detail in error.errors(include_url=False):
        path: Path = tuple(detail["loc"])
        if detail["type"] == "too_short" and len(detail["input"]) >= detail["ctx"]["min_length"]:
            continue  # pydantic counts only valid items; invalid ones have their own errors
        if detail["type"] == KIND:
            for below, message in detail["ctx"]["faults"]:
                yield Fault((*path, *below), message)
        else:
            yield Fault(path, _format_message(detail, path, schema))


@cache
def _schema(model: type[BaseModel]) -> Mapping[str, Any]:
    return structural(model)


def _format_message(detail: Mapping[str, Any], path: Path, schema: Mapping[str, Any]) -> str:
    kind, context, got = detail["type"], detail.get("ctx", {}), _format_value(detail["input"])
    if kind == "missing":
        purpose = _schema_at(schema, path).get("description")
        return "missing" + (f"; expected: {purpose}" if purpose else "")
    if kind == "extra_forbidden":
        known = _schema_at(schema, path[:-1]).get("properties", {})
        near = _find_closest(str(path[-1]).replace("_", ""), known)
        return "unknown field; " + (f"did you mean `{near}`?" if near else f"expected one of {', '.join(known)}")
    if kind in ("enum", "literal_error"):
        if len(choices := [str(value) for value in _schema_at(schema, path).get("enum", [])]) > 1:
            return format_unknown_choice(detail["input"], choices)
        return f"got {got}, expected {context['expected']}"
    if kind == "string_pattern_mismatch":
        pattern = context["pattern"]
        return f"got {got}, expected {_PATTERNS.get(pattern, f'a string that matches {pattern}')}"
    if kind in _EXPECTED:
        return f"got {got}, expected {_EXPECTED[kind].format_map(context)}"
    if kind == "value_error":
        return str(context["error"])
    return f"got {got}: {detail['msg']}"


def format_unknown_choice(got: object, choices: Sequence[str]) -> str:
    """Return an error message that lists the valid choices and suggests the closest one."""
    hint = f"; did you mean {near}?" if (near := _find_closest(str(got), choices)) else ""
    return f"got {_format_value(got)}, expected one of {', '.join(choices)}{hint}"


def _find_closest(word: str, choices: Iterable[str]) -> str | None:
    """Return the choice that a word most likely misspells, ignoring case."""
    by_lowercase = {choice.lower(): choice for choice in choices}
    return next((by_lowercase[near] for near in difflib.get_close_matches(word.lower(), by_lowercase, n=1)), None)


def _schema_at(schema: Mapping[str, Any], path: Path) -> Mapping[str, Any]:
    """Return the schema of the value at a path, or an empty one if it has none."""
    for step in path:
        schema = schema.get("items", {}) if isinstance(step, int) else schema.get("properties", {}).get(step, {})
    return schema


def _format_value(value: object) -> str:
    if isinstance(value, str):
        return repr(value) if len(value) <= _EXCERPT_LENGTH else repr(value[:_EXCERPT_LENGTH]) + "..."
    if isinstance(value, (list, tuple)):
        return f"a list of {len(value)}"
    return "a mapping" if isinstance(value, dict) else json.dumps(value)
