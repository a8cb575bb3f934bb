"""Separates a model's arguments or its output into arrays and the containers around them."""

from __future__ import annotations

import dataclasses
from collections import namedtuple
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from ensemble_runtime.functions.layout import Form, Structure
from ensemble_runtime.transforms.base import Array

_LEAF = Structure(kind="leaf")
_NONE = Structure(kind="constant")
_SCALAR_TYPES = (bool, int, float, str, np.generic)


class Fields(dict[Any, Any]):
    """A mapping whose values are also attributes and positions, like a tokenizer's result or a transformers output."""

    def __getattr__(self, name: str) -> Any:
        if name not in self:
            raise AttributeError(name)
        return self[name]

    def __missing__(self, key: object) -> Any:
        if not isinstance(key, int):
            raise KeyError(key)
        return list(self.values())[key]


def find_form(value: object) -> Form | None:
    """Return the form of an array or a table, or None for any other value."""
    library = type(value).__module__.partition(".")[0]
    if library == "pandas" and hasattr(value, "iloc"):
        return Form.FRAME if hasattr(value, "columns") else Form.SERIES
    if library == "scipy" and hasattr(value, "toarray"):
        return Form.SPARSE
    if hasattr(value, "detach") and hasattr(value, "numpy"):
        return Form.TORCH
    if hasattr(value, "__array__") and not isinstance(value, np.generic):
        return Form.ARRAY
    return Form.LIST if isinstance(value, list) and _holds_scalars(value) else None


def to_array(value: Any) -> Array:
    """Return an array, a tensor, a list or a scalar as NumPy. Texts are `str` objects."""
    if find_form(value) is Form.TORCH:
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) == "torch.bfloat16" else value
        value = value.numpy()
    values = np.asarray(value.toarray() if find_form(value) is Form.SPARSE else value)
    if values.dtype.kind == "S":
        values = np.asarray(np.char.decode(values, "utf-8"))
    if values.dtype.kind == "U":
        return values.astype(object)
    has_texts = values.dtype.kind == "O" and any(isinstance(element, str) for element in values.flat)
    if values.dtype.kind == "O" and not has_texts:  # a DataFrame that mixes floats and Booleans gives objects
        return np.array(values.tolist()).reshape(values.shape)
    return values


def _holds_scalars(values: list[Any]) -> bool:
    """Return whether a list is an array in itself, and not a container of arrays."""
    if not values:
        return True
    first = values[0]
    return _holds_scalars(first) if isinstance(first, list) else isinstance(first, _SCALAR_TYPES)


def flatten_arguments(arguments: object) -> tuple[Structure, list[Any]]:
    """Return the structure and the arrays of a preprocessing function's result. A scalar is part of the structure.

    Raises:
        TypeError: It holds an object that cannot travel to a member.
    """
    leaves: list[Any] = []
    return _flatten(arguments, leaves, is_output=False), leaves


def flatten_output(output: object) -> tuple[Structure, list[Any]]:
    """Return the structure and the arrays of a model's output. Other objects, such as a cache, become None."""
    leaves: list[Any] = []
    return _flatten(output, leaves, is_output=True), leaves


def _flatten(value: Any, leaves: list[Any], *, is_output: bool) -> Structure:
    is_scalar = isinstance(value, _SCALAR_TYPES)
    if find_form(value) is not None or (is_scalar and is_output):
        leaves.append(value)
        return _LEAF
    if is_scalar:
        return Structure(kind="constant", value=value.item() if isinstance(value, np.generic) else value)
    if dataclasses.is_dataclass(value) and not isinstance(value, Mapping):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return _flatten_container(value, leaves, is_output=is_output)


def _flatten_container(value: Any, leaves: list[Any], *, is_output: bool) -> Structure:
    def flatten_all(values: Iterable[Any]) -> tuple[Structure, ...]:
        return tuple(_flatten(child, leaves, is_output=is_output) for child in values)

    if isinstance(value, Mapping):
        return Structure(kind="mapping", keys=tuple(value.keys()), children=flatten_all(value.values()))
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return Structure(kind="namedtuple", keys=value._fields, children=flatten_all(value))
    if isinstance(value, tuple | list):
        return Structure(kind="tuple" if isinstance(value, tuple) else "list", children=flatten_all(value))
    if value is None or is_output:
        return _NONE
    raise TypeError(f"got a {type(value).__name__}, expected an array, a tensor, a DataFrame, or a tuple or a mapping")


def rebuild(structure: Structure, leaves: Iterable[Any]) -> Any:
    """Put arrays back into their containers."""
    return _rebuild(structure, iter(leaves))


def _rebuild(structure: Structure, leaves: Iterator[Any]) -> Any:
    if structure.kind == "leaf":
        return next(leaves)
    if structure.kind == "constant":
        return structure.value
    children = [_rebuild(child, leaves) for child in structure.children]
    if structure.kind == "mapping":
        return Fields(zip(structure.keys, children, strict=True))
    if structure.kind == "namedtuple":
        create_class: Any = namedtuple
        return create_class("Output", structure.keys)(*children)
    return tuple(children) if structure.kind == "tuple" else children


def list_leaf_paths(structure: Structure) -> list[tuple[str, ...]]:
    """Return the keys and positions that lead to each array."""
    if structure.kind == "leaf":
        return [()]
    paths = []
    for key, child in zip(structure.keys or range(len(structure.children)), structure.children, strict=True):
        paths += [(str(key), *path) for path in list_leaf_paths(child)]
    return paths
