"""Separates a model's arguments or its output into arrays and the containers around them."""

from __future__ import annotations

import dataclasses
import json
import sys
from collections import namedtuple
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import FunctionType
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.layout import Form, Structure
from ensemble_runtime.programs.functions.serialization.decoder import decode_tree
from ensemble_runtime.programs.functions.serialization.encoder import TreeEncoder
from ensemble_runtime.programs.functions.serialization.tensors import DTYPES, pack_tensors, unpack_tensors
from ensemble_runtime.programs.transforms.base import Array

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
    form = Form.ARRAY if type(value) is np.ndarray else find_form(value)
    if isinstance(value, list | tuple) and _starts_with_text(value):  # NumPy would pad each text to the longest
        texts = np.array(value, object)
        if set(map(type, texts.flat)) == {str}:
            return texts
    if form is Form.TORCH:
        value = value.detach().cpu()
        value = value.float() if str(value.dtype) == "torch.bfloat16" else value
        value = value.numpy()
    values = np.asarray(value.toarray() if form is Form.SPARSE else value)
    if values.dtype.kind == "S":
        values = np.asarray(np.char.decode(values, "utf-8"))
    if values.dtype.kind == "U":
        return values.astype(object)
    has_texts = values.dtype.kind == "O" and any(isinstance(element, str) for element in values.flat)
    if values.dtype.kind == "O" and not has_texts:  # a DataFrame that mixes floats and Booleans gives objects
        return np.array(values.tolist()).reshape(values.shape)
    return values


def _starts_with_text(value: Any) -> bool:
    while isinstance(value, list | tuple) and value:
        value = value[0]
    return isinstance(value, str)


def _holds_scalars(values: list[Any]) -> bool:
    """Return whether a list is an array in itself, and not a container of arrays."""
    if not values:
        return True
    first = values[0]
    return _holds_scalars(first) if isinstance(first, list) else isinstance(first, _SCALAR_TYPES)


def list_plain_arrays(structure: Structure, arguments: Any) -> Sequence[Any] | None:
    """Return the leaves of arguments that have a structure, if they are only NumPy's or torch's own arrays. Else None.

    Most calls of networks have this form, and `flatten_arguments` takes as long as a small network. Only the outer
    level of the structure is compared.
    """
    if structure.kind == "leaf":
        leaves: Sequence[Any] = (arguments,)
    elif structure.kind == "tuple" and type(arguments) is tuple and len(arguments) == len(structure.children):
        leaves = arguments
    elif structure.kind == "mapping" and type(arguments) is dict and tuple(arguments) == structure.keys:
        leaves = tuple(arguments.values())
    else:
        return None
    array_types = {np.ndarray, getattr(sys.modules.get("torch"), "Tensor", None)}
    return leaves if array_types.issuperset(map(type, leaves)) else None


def flatten_arguments(arguments: object, *, keeps_methods: bool = True) -> tuple[Structure, list[Any]]:
    """Return the structure and the arrays of a preprocessing function's result. A scalar is part of the structure.

    Args:
        keeps_methods: Whether a dataclass or a named tuple with methods is an object.

    Raises:
        TypeError: It holds an object that cannot travel to a member.
    """
    flattener = _Flattener(is_output=False, keeps_objects=True, keeps_methods=keeps_methods)
    return flattener.flatten(arguments), flattener.leaves


def flatten_output(
    output: object, *, keeps_objects: bool = False, keeps_types: bool = False
) -> tuple[Structure, list[Any]]:
    """Return the structure and the arrays of a model's output.

    Args:
        keeps_objects: Whether the output can be serialized. If not, all scalars become arrays, and objects None.
        keeps_types: Whether `rebuild` returns tensors, lists and tables as such, given their arrays.

    Raises:
        TypeError: A table must keep its type, but cannot be serialized.
    """
    flattener = _Flattener(is_output=True, keeps_objects=keeps_objects, keeps_types=keeps_types)
    return flattener.flatten(output), flattener.leaves


def list_output_arrays(output: object) -> list[Array]:
    """Return the arrays of a model's output as NumPy. They may share its memory."""
    _, leaves = flatten_output(output)
    return list(map(to_array, leaves))


@dataclasses.dataclass
class _Flattener:
    is_output: bool
    keeps_objects: bool
    keeps_methods: bool = False
    keeps_types: bool = False
    leaves: list[Any] = dataclasses.field(default_factory=list)

    def flatten(self, value: Any) -> Structure:
        if self._is_leaf(value):
            return self._flatten_leaf(value)
        scalar = value.item() if isinstance(value, np.generic) else value
        if scalar is None or isinstance(scalar, _SCALAR_TYPES):
            return Structure(kind="constant", value=scalar)
        if self.keeps_methods and _has_fields_and_methods(value):
            return self._flatten_object(value)
        if dataclasses.is_dataclass(value) and not isinstance(value, Mapping):
            value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        return self._flatten_container(value)

    def _is_leaf(self, value: Any) -> bool:
        if isinstance(value, _SCALAR_TYPES):
            is_numeric = isinstance(value, float | np.number | np.bool_)
            return self.is_output and (is_numeric or not self.keeps_objects)
        form = find_form(value)
        if form is None or not self.keeps_objects:
            return form is not None
        if form is Form.FRAME and self.is_output:  # an array would lose the types of its columns
            return all(dtype.kind in "biuf" for dtype in value.dtypes)
        if form is Form.TORCH:
            return str(getattr(value, "layout", None)) == "torch.strided"
        return form is not Form.LIST or _is_regular_list(value)

    def _flatten_leaf(self, value: Any) -> Structure:
        form = find_form(value) if self.keeps_types else Form.ARRAY
        if form in (Form.FRAME, Form.SERIES, Form.SPARSE):  # its labels may differ for each record
            if not self.keeps_objects:
                raise TypeError(f"rows of tensors cannot hold a whole {type(value).__name__}")
            return self._flatten_object(value)
        self.leaves.append(value)
        if form is Form.ARRAY or isinstance(value, np.generic):
            return _LEAF
        return Structure(kind="leaf", restores="torch" if form is Form.TORCH else "builtin")

    def _flatten_all(self, values: Iterable[Any]) -> tuple[Structure, ...]:
        return tuple(map(self.flatten, values))

    def _flatten_container(self, value: Any) -> Structure:
        if isinstance(value, Mapping) and all(isinstance(key, str | int | np.integer) for key in value):
            return Structure(kind="mapping", keys=tuple(value.keys()), children=self._flatten_all(value.values()))
        if isinstance(value, tuple) and hasattr(value, "_fields"):
            return Structure(kind="namedtuple", keys=value._fields, children=self._flatten_all(value))
        if isinstance(value, tuple | list):
            return Structure(kind="tuple" if isinstance(value, tuple) else "list", children=self._flatten_all(value))
        return self._flatten_object(value)

    def _flatten_object(self, value: Any) -> Structure:
        # The key-value cache of a language model is large, and would prevent its export.
        is_cache = self.is_output and type(value).__name__.endswith("Cache")
        if is_cache or not self.keeps_objects:
            return _NONE
        encoder = TreeEncoder()
        try:
            tree = encoder.encode(value)
        except TypeError:
            if self.is_output:  # the combine function may not need it
                return _NONE
            raise
        self.leaves += encoder.arrays
        children = (_LEAF,) * len(encoder.arrays)
        classes = tuple(encoder.classes.values())
        return Structure(kind="object", value=json.dumps(tree), children=children, classes=classes)


def _has_fields_and_methods(value: object) -> bool:
    has_fields = dataclasses.is_dataclass(value) or (isinstance(value, tuple) and hasattr(value, "_fields"))
    if not has_fields or isinstance(value, Mapping):
        return False
    public = [getattr(type(value), name) for name in dir(type(value)) if not name.startswith("_")]
    return any(isinstance(attribute, FunctionType | property) for attribute in public)


def _is_regular_list(values: list[Any]) -> bool:
    """Return whether an array can hold a list: it is not ragged, and does not mix strings and numbers."""
    try:
        kind = np.asarray(values).dtype.kind
    except (ValueError, TypeError):
        return False
    if kind not in "OU":
        return True
    return all(cell is None or isinstance(cell, str) for cell in np.array(values, object).flat)


def serialize(structure: Structure, leaves: Sequence[Any], classes: dict[str, type] | None = None) -> list[Array]:
    """Return a flattened value as the leaves of a serialized one. `classes` receives those of its objects.

    Raises:
        TypeError: A leaf holds an object that cannot travel.
    """
    encoder = TreeEncoder()
    tree = encoder.encode((structure.model_dump(exclude_defaults=True), list(leaves)))
    if classes is not None:
        encoder.encode(_list_classes(structure))
        classes.update(encoder.classes)
    return pack_tensors(tree, list(map(to_array, encoder.arrays)))


def _list_classes(structure: Structure) -> list[type]:
    classes = list(structure.classes)
    for child in structure.children:
        classes += _list_classes(child)
    return classes


def rebuild(structure: Structure, leaves: Iterable[Any]) -> Any:
    """Put arrays back into their containers."""
    if structure.kind != "serialized":
        return _rebuild(structure, iter(leaves), _list_classes(structure))
    tree, arrays = unpack_tensors(list(leaves))
    fields, own_leaves = decode_tree(tree, arrays, structure.classes)
    return _rebuild(Structure.model_validate(fields), iter(own_leaves), structure.classes)


def _rebuild(structure: Structure, leaves: Iterator[Any], classes: Sequence[type]) -> Any:
    if structure.kind == "leaf":
        return _restore_leaf(structure, next(leaves))
    if structure.kind == "constant":
        return structure.value
    children = [_rebuild(child, leaves, classes) for child in structure.children]
    if structure.kind == "object":
        return decode_tree(json.loads(str(structure.value)), children, classes)
    if structure.kind == "mapping":
        return Fields(zip(structure.keys, children, strict=True))
    if structure.kind == "namedtuple":
        create_class: Any = namedtuple
        return create_class("Output", structure.keys)(*children)
    return tuple(children) if structure.kind == "tuple" else children


def _restore_leaf(structure: Structure, values: Any) -> Any:
    if structure.restores == "torch":
        import torch

        return torch.as_tensor(values)
    return values.tolist() if structure.restores == "builtin" else values


def mark_attributes(structure: Structure) -> list[bool]:
    """Return for each array whether it is a part of an object."""
    if structure.kind == "object":
        return [True] * len(structure.children)
    marks = [False] if structure.kind == "leaf" else []
    for child in structure.children:
        marks += mark_attributes(child)
    return marks


def pad_rows(values: Array, count: int) -> Array:
    """Repeat the last row, or else zeros, up to a count, because every row of the pipeline goes to every member."""
    if not len(values):
        return np.zeros((count, *values.shape[1:]), values.dtype)
    return values if len(values) >= count else values.take(np.arange(count), axis=0, mode="clip")


def list_leaf_paths(structure: Structure) -> list[tuple[str, ...]]:
    """Return the keys and positions that lead to each array."""
    if structure.kind == "leaf":
        return [()]
    if structure.kind == "serialized":
        return [("serialized", name) for name in DTYPES]
    paths = []
    for key, child in zip(structure.keys or range(len(structure.children)), structure.children, strict=True):
        paths += [(str(key), *path) for path in list_leaf_paths(child)]
    return paths
