"""Joins the tree and the arrays of a `TreeEncoder` to a value again."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any

import numpy as np

from ensemble_runtime.programs.functions.serialization.encoder import name_class

_IS_DECODING = ContextVar("is_decoding", default=False)


def decode_tree(tree: Any, arrays: Sequence[Any], classes: Iterable[type]) -> Any:
    """Return a value, which may hold objects of only these classes.

    Raises:
        Exception: The tree is invalid. A `TypeError` if it names another class, or if a class unpickles its state.
    """
    token = _IS_DECODING.set(True)
    try:
        return _Decoder(arrays, classes).decode(tree)
    finally:
        _IS_DECODING.reset(token)


@functools.cache
def _install_pickle_guard() -> None:
    """A class of a library may hand its state to `pickle.loads`."""

    def reject_pickle(event: str, _: object) -> None:
        if event == "pickle.find_class" and _IS_DECODING.get():
            raise TypeError("an object unpickles its state, which a server never does; pass its arrays instead")

    sys.addaudithook(reject_pickle)


class _Decoder:
    def __init__(self, arrays: Sequence[Any], classes: Iterable[type]) -> None:
        self._classes = {name_class(cls): cls for cls in classes}
        self._objects: list[object] = []
        self._builders: Mapping[str, Callable[..., Any]] = {
            **_BUILDERS,
            "stored": arrays.__getitem__,
            "reference": self._objects.__getitem__,
            "class": self._find_class,
            "new": lambda cls, *arguments: self._check_class(cls).__new__(cls, *arguments),
            "call": lambda cls, *arguments: self._check_class(cls)(*arguments),
        }

    def decode(self, node: Any) -> Any:
        if not isinstance(node, list):
            return node
        kind, *children = node
        if kind == "object":
            return self._decode_object(*children)
        return self._builders[kind](*map(self.decode, children))

    def _find_class(self, name: str) -> type:
        if name not in self._classes:
            raise TypeError(f"got a {name[:80]}, unlike for the sample; add such a record to `data`, and save again")
        # The guard slows all code of its process down, and whole functions send only this class, which needs none.
        if self._classes[name] is not SimpleNamespace:
            _install_pickle_guard()
        return self._classes[name]

    def _check_class(self, cls: Any) -> Any:
        if not isinstance(cls, type):
            raise TypeError(f"got a {type(cls).__name__}, expected a class")
        return self._find_class(name_class(cls))

    def _decode_object(self, creation: Any, state: Any, elements: Any, items: Any) -> Any:
        if creation[0] not in ("new", "call"):
            raise TypeError("got the state of something else than a new object")
        instance = self.decode(creation)
        self._objects.append(instance)  # its state may refer to it
        if state is not None:
            _set_state(instance, self.decode(state))
        for element in self.decode(elements):
            instance.append(element)
        for key, value in self.decode(items).items():
            instance[key] = value
        return instance


def _set_state(instance: Any, state: Any) -> None:
    if hasattr(type(instance), "__setstate__"):
        instance.__setstate__(state)
        return
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    if attributes:
        vars(instance).update(attributes)
    for name, value in slots.items():
        object.__setattr__(instance, name, value)


def _build_cells(cells: list[Any], shape: tuple[int, ...], kind: str) -> Any:
    dtype = {"O": object, "S": bytes, "U": str}[kind]
    return np.fromiter(cells, object).astype(dtype).reshape(shape)


def _build_tensor(values: Any) -> Any:
    import torch

    return torch.from_numpy(values) if isinstance(values, np.ndarray) else values


def _build_sparse(indices: Any, values: Any, shape: tuple[int, ...], is_csr: bool) -> Any:
    import torch

    tensor = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
    return tensor.to_sparse_csr() if is_csr else tensor


def _import_pandas() -> Any:
    import pandas

    return pandas


def _build_categorical(codes: Any, categories: Any, is_ordered: bool) -> Any:
    pandas = _import_pandas()
    return pandas.Series(pandas.Categorical.from_codes(codes, categories, is_ordered))


def _build_index(names: list[Any], frequency: str | None, *levels: Any) -> Any:
    pandas = _import_pandas()
    if len(levels) > 1:
        return pandas.MultiIndex.from_arrays(levels, names=names)
    index = pandas.Index(levels[0], dtype=levels[0].dtype, name=names[0])
    return index if frequency is None else type(index)(index, freq=frequency)


def _build_frame(names: Any, index: Any, *columns: Any) -> Any:
    frame = _import_pandas().DataFrame(dict(enumerate(columns)), index=range(len(index)))
    return frame.set_axis(names, axis=1).set_axis(index)


_BUILDERS: Mapping[str, Callable[..., Any]] = {
    "list": lambda *children: list(children),
    "tuple": lambda *children: children,
    "set": lambda *children: set(children),
    "frozenset": lambda *children: frozenset(children),
    "dict": lambda keys, values: dict(zip(keys, values, strict=True)),
    "floats": lambda values: values.tolist(),
    "bytes": lambda values: values.tobytes(),
    "dtype": np.dtype,
    "scalar": lambda values: values[()],
    "cells": _build_cells,
    "complex": lambda real, imaginary: real + 1j * imaginary,
    "tensor": _build_tensor,
    "sparse": _build_sparse,
    "missing": lambda is_time: _import_pandas().NaT if is_time else _import_pandas().NA,
    "timestamp": lambda text, zone: _import_pandas().Timestamp(text, tz=zone),
    "column": lambda cells, dtype: _import_pandas().Series(cells, dtype=dtype),
    "categorical": _build_categorical,
    "index": _build_index,
    "range-index": lambda name, *bounds: _import_pandas().RangeIndex(*bounds, name=name),
    "series": lambda name, index, column: column.set_axis(index).rename(name),
    "frame": _build_frame,
}
