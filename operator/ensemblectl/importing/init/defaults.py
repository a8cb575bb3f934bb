"""Removes the fields of an imported spec that only repeat their defaults. Pure."""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import cache
from typing import Any

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.schema import structural

_Schema = Mapping[str, Any]


def omit_defaults(spec: Mapping[str, object]) -> dict[str, object]:
    """Return a spec, which may be invalid, without the values that the API server would fill in.

    If the members' weights differ, a weight of 1 stays, because a reader compares it with the others.
    """
    kept_names = ["weight"] if _has_other_weight(spec.get("members")) else []
    return _omit_fields(spec, _build_schema(), kept_names)


@cache
def _build_schema() -> _Schema:
    return structural(EnsembleSpec)


def _has_other_weight(members: object) -> bool:
    if not isinstance(members, list | tuple):
        return False
    return any(isinstance(member, Mapping) and member.get("weight", 1) != 1 for member in members)


def _omit_fields(fields: Mapping[str, object], schema: _Schema, kept_names: Container[str]) -> dict[str, object]:
    remaining = {}
    for name, value in fields.items():
        field = schema.get("properties", {}).get(name, {})
        concise = _omit_below(value, field, kept_names)
        is_default = "default" in field and concise == field["default"]
        if name in kept_names or not is_default:
            remaining[name] = concise
    return remaining


def _omit_below(value: object, schema: _Schema, kept_names: Container[str]) -> object:
    if isinstance(value, Mapping):
        return _omit_fields(value, schema, kept_names)
    if isinstance(value, list | tuple):
        return [_omit_below(item, schema.get("items", {}), kept_names) for item in value]
    return value
