"""Pickles equal objects to equal bytes.

An ordinary pickle also depends on the process: on its hash seed, its addresses and its folder, on which equal strings
are one object, and on the identifiers that cloudpickle draws for classes.
"""

from __future__ import annotations

import io
import pickle
import re
import sys
from collections.abc import Callable
from types import FunctionType
from typing import Any, TypeVar

import numpy as np

_CLASS_ID = re.compile(r"[0-9a-f]{32}")
_RECURSION_FACTOR = 4
"""The Python pickler needs more frames for each level of an object than the C pickler."""


class CanonicalPickler(pickle._Pickler):
    """Pickles as another pickler does. It is the Python implementation, because that in C has no hook for sets."""

    def __init__(self, file: Any, reducer: Any, visit: Callable[[object], None]) -> None:
        """`reducer` is a pickler of cloudpickle. `visit` is called with each object that is written."""
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.dispatch_table = reducer.dispatch_table
        self._reducer = reducer
        self._visit = visit
        self._interned: dict[object, object] = {}

    def dump(self, obj: Any) -> None:
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit * _RECURSION_FACTOR)
        try:
            super().dump(obj)
        finally:
            sys.setrecursionlimit(limit)

    def save(self, obj: Any, save_persistent_id: bool = True) -> None:
        is_plain_dtype = isinstance(obj, np.dtype) and obj.metadata is None
        if type(obj) is str or is_plain_dtype:
            obj = self._interned.setdefault((type(obj), obj), obj)
        super().save(obj, save_persistent_id)  # type: ignore[misc]

    def reducer_override(self, obj: Any) -> Any:
        if obj is None or type(obj) in (bool, int, float):
            return NotImplemented
        self._visit(obj)
        if type(obj) in (str, bytes, tuple, list, dict):
            return NotImplemented
        if type(obj) in (set, frozenset):
            return _reduce_set(obj)
        if type(obj) is np.ndarray and (obj.dtype.names or obj.nbytes <= 1):
            return _reduce_array(obj)
        if type(obj).__module__ == "torch.storage" and type(obj).__name__ == "TypedStorage":
            return _reduce_storage(obj)
        reduced = self._reducer.reducer_override(obj)
        if isinstance(obj, TypeVar):
            reduced = self.dispatch_table[TypeVar](obj)
        if reduced is NotImplemented:
            return reduced
        if isinstance(obj, FunctionType):
            _remove_locations(reduced[1])
        return _remove_class_id(reduced) if isinstance(obj, type | TypeVar) else reduced


def _reduce_set(items: set[Any] | frozenset[Any]) -> Any:
    """Sort a set whose order depends on the hash seed. Numbers keep their order, which the user's code may see."""
    has_only_numbers = all(isinstance(item, int | float) for item in items)
    if has_only_numbers or not all(map(_is_plain, items)):
        return NotImplemented
    return type(items), (sorted(items, key=repr),)


def _is_plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, str | bytes | int | float)


def _reduce_array(array: Any) -> Any:
    """Clear the padding between fields, as in scikit-learn's trees, which holds whatever was in memory.

    The array is not passed as a buffer, since some versions of the Python pickler fail on a second tiny one.
    """
    if not array.dtype.names:
        return array.__reduce__()
    cleared = np.zeros(array.shape, array.dtype)
    for name in array.dtype.names:
        cleared[name] = array[name]
    return cleared.__reduce__()


def _reduce_storage(storage: Any) -> Any:
    """Use the current format of `torch.save`. A storage pickles itself in the legacy one, which has its address."""
    import torch

    if not hasattr(torch.storage, "_load_from_bytes"):
        return NotImplemented
    file = io.BytesIO()
    torch.save(storage, file)
    return torch.storage._load_from_bytes, (file.getvalue(),)


def _remove_locations(arguments: tuple[Any, ...]) -> None:
    """Remove the module's paths from a function's globals. If the code reads them, its state has them too."""
    for namespace in arguments:
        if isinstance(namespace, dict):
            namespace.pop("__file__", None)
            namespace.pop("__path__", None)


def _remove_class_id(reduced: tuple[Any, ...]) -> tuple[Any, ...]:
    """Without an identifier, each pickle gets its own class, so a new version cannot change that of an old one."""
    constructor, arguments, *state = reduced
    kept = []
    for value in arguments:
        is_class_id = isinstance(value, str) and _CLASS_ID.fullmatch(value)
        kept.append(None if is_class_id else value)
    return (constructor, tuple(kept), *state)
