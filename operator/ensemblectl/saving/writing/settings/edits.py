"""Compares and changes manifests as trees, in which members, tensors, transforms and pins go by their names. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from ensemble_runtime.config.pins import split_pin

FieldPath = tuple[str, ...]
Tree = dict[str, Any]

ITEM_KEYS = {"members": "name", "inputs": "name", "outputs": "name", "transforms": "type"}


class NamedList(dict[str, Any]):
    """The items of a list by their names."""


@dataclass(frozen=True)
class Edit:
    """A new value of one field or item. None removes it."""

    path: FieldPath
    value: Any

    def match(self, *patterns: str) -> FieldPath:
        """Return the field of the spec that this edit lies within, if a pattern such as `members.*.weight` has it."""
        for pattern in patterns:
            steps = ["spec", *pattern.split(".")]
            if len(steps) > len(self.path):
                continue
            pairs = zip(steps, self.path, strict=False)
            if all(step == "*" or key in step.split("|") for step, key in pairs):
                return self.path[: len(steps)]
        return ()


def to_tree(value: Any, field: str = "") -> Any:
    """Return a copy of a document with a `NamedList` in the place of each list that is merged by name."""
    if isinstance(value, Mapping):
        return {key: to_tree(item, key) for key, item in value.items()}
    if not isinstance(value, list):
        return value
    if field == "trainedWith":
        return NamedList({split_pin(str(pin))[0]: pin for pin in value})
    if field not in ITEM_KEYS or not all(isinstance(item, Mapping) for item in value):
        return value
    items = NamedList()
    for position, item in enumerate(value):
        name = str(item.get(ITEM_KEYS[field]))
        items[f"{name} {position}" if name in items else name] = to_tree(item)  # transforms may share a type
    return items


def to_document(tree: Any) -> Any:
    """Undo `to_tree`."""
    if isinstance(tree, NamedList):
        return list(map(to_document, tree.values()))
    if isinstance(tree, dict):
        return {key: to_document(value) for key, value in tree.items()}
    return tree


def get_value(tree: Any, path: FieldPath) -> Any:
    """Return a field, or None."""
    for key in path:
        tree = tree.get(key) if isinstance(tree, dict) else None
    return tree


def list_fields(tree: Tree, base: Tree, path: FieldPath = ()) -> Iterator[Edit]:
    """Yield each innermost field of a tree. An item that `base` lacks is one field."""
    for key, value in tree.items():
        is_new_item = isinstance(tree, NamedList) and get_value(base, (*path, key)) is None
        if isinstance(value, dict) and value and not is_new_item:
            yield from list_fields(value, base, (*path, key))
        else:
            yield Edit((*path, key), value)


def list_removals(tree: Tree, base: Tree, path: FieldPath = ()) -> Iterator[Edit]:
    """Yield the outermost fields that only `base` has."""
    for key, value in base.items():
        if key not in tree:
            yield Edit((*path, key), None)
        elif isinstance(value, dict) and isinstance(tree[key], dict):
            yield from list_removals(tree[key], value, (*path, key))


def apply_edit(tree: Tree, edit: Edit, origin: Tree) -> None:
    """Change a tree in place. Missing parents get the types that they have in `origin`."""
    current = get_value(tree, edit.path)
    adds_nothing = edit.value == {} and isinstance(current, dict)
    if adds_nothing or (edit.value is None and current is None):
        return
    for key in edit.path[:-1]:
        origin = origin[key]
        if not isinstance(tree.get(key), dict):
            tree[key] = type(origin)()
        tree = tree[key]
    if edit.value is None:
        del tree[edit.path[-1]]
    else:
        tree[edit.path[-1]] = deepcopy(edit.value)


def format_field(path: FieldPath) -> str:
    """Format a path for a message, such as `members.forest.weight`."""
    return ".".join(path).removeprefix("spec.")
