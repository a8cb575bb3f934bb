"""Takes JSON values apart, so that their floats can be compared with a tolerance and their varying parts left out."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from typing import Any

JsonPath = tuple[str | int, ...]
VaryingKeys = Collection[tuple[str, ...]]
"""See `FunctionsOptions.list_varying_keys`."""
ListVaryingKeys = Callable[[str], VaryingKeys]


def list_json_leaves(value: Any, path: JsonPath = ()) -> Iterator[tuple[JsonPath, Any]]:
    """Yield each scalar and each empty container of a parsed value, with the keys and positions that lead to it."""
    if not isinstance(value, dict | list) or not value:
        yield path, value
        return
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        yield from list_json_leaves(item, (*path, key))


def clear_json_parts(value: Any, parts: VaryingKeys) -> Any:
    """Return a parsed value with null for each of these parts. Their keys apply to every element of an array."""
    if not parts:
        return value
    if () in parts:
        return None
    if isinstance(value, list):
        return [clear_json_parts(item, parts) for item in value]
    if not isinstance(value, dict):
        return value
    cleared = {}
    for key, item in value.items():
        cleared[key] = clear_json_parts(item, [keys[1:] for keys in parts if keys[0] == key])
    return cleared


def pair_json_leaves(
    expected: str | bytes, actual: str | bytes, ignored: VaryingKeys = ()
) -> list[tuple[JsonPath, Any, Any]] | None:
    """Return the path and both values of each leaf, or None if the texts differ in their keys or lengths."""
    expected_leaves = dict(list_json_leaves(clear_json_parts(json.loads(expected), ignored)))
    actual_leaves = dict(list_json_leaves(clear_json_parts(json.loads(actual), ignored)))
    if expected_leaves.keys() != actual_leaves.keys():
        return None
    return [(path, value, actual_leaves[path]) for path, value in expected_leaves.items()]
