"""Separates any value into arrays and a JSON tree."""

from __future__ import annotations

import copyreg
import sys
from collections.abc import Iterable
from enum import Enum
from typing import Any

import numpy as np

_REDUCE_PROTOCOL = 4
_NEW_OBJECT = vars(copyreg)["__newobj__"]


def name_class(cls: type) -> str:
    """Return the key of a class among those of an archive, which does not keep the `__qualname__` of a local one."""
    return f"{cls.__module__}.{cls.__name__}"


class TreeEncoder:
    """Collects the arrays and the classes of one value."""

    def __init__(self) -> None:
        self.arrays: list[Any] = []
        """NumPy arrays without objects, and dense torch tensors."""
        self.classes: dict[str, type] = {}
        self._numbers: dict[int, int] = {}
        self._objects: list[object] = []
        """Keeps temporary objects alive, so that no `id` is used twice."""

    def encode(self, value: Any) -> Any:
        """Return the tree of a value.

        Raises:
            TypeError: It holds something that is not data, such as a function or an open file.
        """
        if value is None or type(value) in (bool, int, str):
            return value
        for encode in (self._encode_builtin, self._encode_numpy, self._encode_torch, self._encode_pandas):
            node = encode(value)
            if node is not None:
                return node
        return self._encode_object(value)

    def _make_node(self, kind: str, children: Iterable[Any]) -> list[Any]:
        return [kind, *map(self.encode, children)]

    def _add_array(self, values: Any) -> list[Any]:
        self.arrays.append(values)
        return ["stored", len(self.arrays) - 1]

    def _encode_builtin(self, value: Any) -> list[Any] | None:
        cls = type(value)
        is_float_list = cls is list and set(map(type, value)) == {float}
        if cls is float or is_float_list:
            return ["floats", self._add_array(np.array(value))]
        if cls is bytes:
            return ["bytes", self._add_array(np.frombuffer(value, np.uint8))]
        if cls in (list, tuple):
            return self._make_node(cls.__name__, value)
        if cls in (set, frozenset):  # their order differs between processes
            return self._make_node(cls.__name__, sorted(value, key=repr))
        if cls is dict:
            return self._make_node("dict", (list(value), list(value.values())))
        if isinstance(value, type):
            self.classes[name_class(value)] = value
            return ["class", name_class(value)]
        return None

    def _encode_numpy(self, value: Any) -> list[Any] | None:
        if isinstance(value, np.dtype):
            return ["dtype", value.str]
        if isinstance(value, np.generic):
            return self._make_node("scalar", [np.asarray(value)])
        if type(value) not in (np.ndarray, np.memmap) or value.dtype.kind == "V":
            return None
        if value.dtype.kind in "OSU":
            return self._make_node("cells", (value.ravel().tolist(), value.shape, value.dtype.kind))
        if value.dtype.kind == "c":
            return self._make_node("complex", (value.real, value.imag))
        return self._add_array(value)

    def _encode_torch(self, value: Any) -> list[Any] | None:
        torch = sys.modules.get("torch")
        if torch is None or not isinstance(value, torch.Tensor):
            return None
        value = value.detach()
        if value.layout is not torch.strided:
            entries = value.to_sparse_coo().coalesce()
            is_csr = value.layout is torch.sparse_csr
            return self._make_node("sparse", (entries.indices(), entries.values(), tuple(value.shape), is_csr))
        if value.is_complex():
            return self._make_node("complex", (value.real, value.imag))
        return ["tensor", self._add_array(value)]

    def _encode_pandas(self, value: Any) -> list[Any] | None:
        pandas = sys.modules.get("pandas")
        if pandas is None:
            return None
        if value is pandas.NA or value is pandas.NaT:
            return ["missing", value is pandas.NaT]
        if isinstance(value, pandas.Timestamp):
            return ["timestamp", value.isoformat(), value.tz and str(value.tz)]
        if isinstance(value, pandas.DataFrame):
            columns = [self._encode_column(column) for _, column in value.items()]
            return ["frame", self.encode(value.columns), self.encode(value.index), *columns]
        if isinstance(value, pandas.Series):
            return ["series", self.encode(value.name), self.encode(value.index), self._encode_column(value)]
        return self._encode_index(value) if isinstance(value, pandas.Index) else None

    def _encode_index(self, index: Any) -> list[Any]:
        if isinstance(index, sys.modules["pandas"].RangeIndex):  # its labels are Python's integers, not NumPy's
            return self._make_node("range-index", (index.name, index.start, index.stop, index.step))
        levels = [self._encode_column(index.get_level_values(level)) for level in range(index.nlevels)]
        frequency = getattr(index, "freqstr", None)
        return ["index", self.encode(list(index.names)), frequency, *levels]

    def _encode_column(self, column: Any) -> list[Any]:
        if column.dtype.name == "category":
            return self._make_node("categorical", (column.array.codes, column.dtype.categories, column.dtype.ordered))
        cells = column.to_numpy() if isinstance(column.dtype, np.dtype) else column.tolist()
        return self._make_node("column", (cells, str(column.dtype)))

    def _encode_object(self, value: Any) -> list[Any]:
        """Encode the state that `copy.deepcopy` would copy."""
        if id(value) in self._numbers:  # the storage of a torch_geometric graph refers to the graph
            return ["reference", self._numbers[id(value)]]
        image_files = sys.modules.get("PIL.ImageFile")
        if image_files is not None and isinstance(value, image_files.ImageFile):
            value = value.copy()  # each format has a class of its own, whose state includes the name of the file
        cls = type(value)
        factory, arguments, state, elements, items = _reduce(value)
        if factory is _NEW_OBJECT:
            creation = self._make_node("new", arguments)
        elif factory is cls:
            creation = self._make_node("call", (cls, *arguments))
        elif isinstance(state, dict) and state.keys() == getattr(value, "__dict__", {}).keys():
            creation = self._make_node("new", [cls])  # its factory only finds the class, as that of a graph batch does
        else:
            raise _describe_unsupported(value)
        self._numbers[id(value)] = len(self._objects)
        self._objects.append(value)
        content = (state, list(elements or ()), dict(items or ()))
        return ["object", creation, *map(self.encode, content)]


def _reduce(value: Any) -> tuple[Any, ...]:
    """Return an object's factory, the arguments of that, its state, its elements and its items."""
    if isinstance(value, Enum):
        return type(value), (value.value,), None, None, None
    try:
        parts = value.__reduce_ex__(_REDUCE_PROTOCOL)
    except Exception as error:  # an object's own methods may raise anything
        raise _describe_unsupported(value) from error
    if isinstance(parts, str):
        raise _describe_unsupported(value)
    return (*parts, None, None, None)[:5]


def _describe_unsupported(value: object) -> TypeError:
    return TypeError(f"got a {type(value).__name__}, expected arrays, tables, plain values, or objects that hold those")
