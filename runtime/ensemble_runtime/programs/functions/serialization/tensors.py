"""Packs a tree and its arrays into three tensors: bytes, floats and doubles.

The bytes start with a header in JSON. Anything may follow the content of a tensor, so a row that has been lengthened
to measure a member is still valid.
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.programs.transforms.base import Array

DTYPES = {"bytes": "uint8", "floats": "float32", "doubles": "float64"}
WIDTH = 8
"""Each tensor has the shape (length, WIDTH), because `maxLength` is too small for the values of a large photo."""

_MAGIC = b"ENS1"
_PREFIX = struct.Struct("<4sI")
_BYTES, _FLOATS, _DOUBLES = range(3)
_DTYPE_KINDS = "biufmM"


def pack_tensors(tree: Any, arrays: Sequence[Array]) -> list[Array]:
    """Return the tensors of `DTYPES`. None of them is empty."""
    shapes = [(values.dtype.str, values.shape) for values in arrays]
    header = json.dumps([tree, shapes], separators=(",", ":")).encode()
    parts: list[list[Array]] = [[np.zeros(0, dtype)] for dtype in DTYPES.values()]
    parts[_BYTES].append(np.frombuffer(_PREFIX.pack(_MAGIC, len(header)) + header, np.uint8))
    for values in arrays:
        tensor = _choose_tensor(values.dtype)
        parts[tensor].append(values.ravel().view(np.uint8) if tensor == _BYTES else values.ravel())

    tensors = []
    for own_parts, dtype in zip(parts, DTYPES.values(), strict=True):
        size = sum(map(len, own_parts))
        padding = np.zeros(WIDTH - size % WIDTH, dtype)
        tensors.append(np.concatenate([*own_parts, padding], dtype=dtype).reshape(-1, WIDTH))
    return tensors


def has_header(content: Array) -> bool:
    """Return whether the first tensor is from `pack_tensors`, as opposed to a synthetic one."""
    return content.ravel()[: len(_MAGIC)].tobytes() == _MAGIC


def unpack_tensors(tensors: Sequence[Array]) -> tuple[Any, list[Array]]:
    """Return the tree, and copies of its arrays.

    Raises:
        ValueError: The tensors are not from `pack_tensors`.
    """
    if not has_header(tensors[_BYTES]):
        raise ValueError("a serialized value has no header")
    unread = [values.ravel() for values in tensors]

    def read(tensor: int, count: int) -> Array:
        if not 0 <= count <= len(unread[tensor]):
            raise ValueError("a serialized value is truncated")
        values = unread[tensor][:count]
        unread[tensor] = unread[tensor][count:]
        return values

    _, header_bytes = _PREFIX.unpack(read(_BYTES, _PREFIX.size).tobytes())
    tree, shapes = json.loads(read(_BYTES, header_bytes).tobytes())
    arrays = []
    for name, shape in shapes:
        dtype = np.dtype(name)
        if dtype.kind not in _DTYPE_KINDS:
            raise ValueError(f"a serialized value has an array of {dtype}, expected numbers")
        tensor = _choose_tensor(dtype)
        count = math.prod(map(int, shape))
        values = read(tensor, count * dtype.itemsize).view(dtype) if tensor == _BYTES else read(tensor, count)
        arrays.append(values.astype(dtype).reshape(shape))
    return tree, arrays


def _choose_tensor(dtype: np.dtype[Any]) -> int:
    if dtype.kind != "f":
        return _BYTES
    return _FLOATS if dtype.itemsize <= np.dtype(np.float32).itemsize else _DOUBLES
