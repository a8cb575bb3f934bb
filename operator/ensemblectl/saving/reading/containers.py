"""Undoes what calls do to Python's containers."""

from __future__ import annotations

from collections import deque
from contextlib import ExitStack
from typing import Any


def register_container(stack: ExitStack, container: Any) -> None:
    """Have the stack restore the content of a dictionary, a list, a deque or a set."""
    if isinstance(container, dict):
        stack.callback(_restore_dictionary, container, list(container.items()))
    elif isinstance(container, list | deque):
        stack.callback(_restore_sequence, container, list(container))
    elif isinstance(container, set):
        stack.callback(_restore_set, container, set(container))


def _restore_dictionary(dictionary: dict[Any, Any], items: list[tuple[Any, Any]]) -> None:
    # Only a changed one is written, because a subclass may be read-only.
    for key in dictionary.keys() - dict(items).keys():
        del dictionary[key]
    for key, value in items:
        if key not in dictionary or dictionary[key] is not value:
            dictionary[key] = value


def _restore_sequence(values: list[Any] | deque[Any], earlier: list[Any]) -> None:
    if list(map(id, values)) != list(map(id, earlier)):
        values.clear()
        values.extend(earlier)


def _restore_set(values: set[Any], earlier: set[Any]) -> None:
    values.symmetric_difference_update(values ^ earlier)
