"""Computes the digest of a model's weights and plain settings, which is the same in each process that loads it.

Manifests do not hold these digests, but layouts do. If a later version of a library changes one, the model is not
recognized, and runs on its own method.
"""

from __future__ import annotations

import hashlib
import io
import pickle
import re
import sys
from collections.abc import Iterator
from pathlib import PurePath
from typing import Any

import numpy as np

_SCALARS = (bool, int, float, str, type(None))
_DEVICE = re.compile(r"cpu|mps|cuda(:\d+)?")
_SEARCH_TREE_MODULES = ("sklearn.neighbors._ball_tree", "sklearn.neighbors._kd_tree")
"""The pickle of such a tree has counters that each query changes."""
_UNSETTLED_ATTRIBUTE = re.compile(r"training|_.*hook.*")
"""`ModelState` checks the mode before each call. A library may install its hooks in the first one."""


class _Hasher(io.RawIOBase):
    """A file that only hashes the bytes that are written to it."""

    def __init__(self) -> None:
        self.hasher = hashlib.sha256()

    def write(self, data: Any) -> int:
        view = pickle.PickleBuffer(data).raw()
        self.hasher.update(view)
        return view.nbytes


class _CanonicalPickler(pickle.Pickler):
    """Writes equal objects as equal bytes. Its output is never loaded."""

    def __init__(self, file: _Hasher, root: str) -> None:
        super().__init__(file, protocol=5)
        self.fast = True  # a memo would distinguish equal objects from identical ones
        self._root = root

    def persistent_id(self, value: Any) -> Any:
        kind = type(value)
        if kind in (set, frozenset):
            return sorted(map(repr, value))
        if kind is np.ndarray and value.dtype.names:  # the nodes of a tree have padding that is not initialized
            return [np.ascontiguousarray(value[name]) for name in value.dtype.names]
        if kind.__module__ in _SEARCH_TREE_MODULES and hasattr(value, "get_arrays"):
            return list(value.get_arrays())
        names_copy = issubclass(kind, str | PurePath) and self._root in str(value)
        return [str(value).replace(self._root, "")] if names_copy else None


def compute_fingerprint(model: Any, root: str, dtype: str | None = None) -> str | None:
    """Return the digest of a model, or None if it has none. `root` is the folder of the private copy.

    With `dtype`, it is the digest that a torch module would have after a conversion of its floats.
    """
    file = _Hasher()
    try:
        for part in _list_parts(model, dtype):
            _CanonicalPickler(file, root).dump(part)
    except Exception:  # an object's own methods may raise anything
        return None
    return file.hasher.hexdigest()


def _list_parts(model: Any, dtype: str | None) -> Iterator[Any]:
    libraries = {base.__module__.partition(".")[0] for base in type(model).__mro__}
    if libraries & {"keras", "tf_keras"}:
        yield [type(layer).__name__ for layer in model._flatten_layers()]
        yield from map(np.ascontiguousarray, model.get_weights())
    elif "torch" in libraries:
        yield from _list_module_parts(model, dtype)
    else:
        yield model


def _list_module_parts(model: Any, dtype: str | None) -> Iterator[Any]:
    for name, module in model.named_modules():
        settings = {key: value for key, value in vars(module).items() if _is_setting(key, value)}
        yield name, type(module).__name__, sorted(settings.items())
    torch = sys.modules["torch"]
    with torch._C.DisableTorchFunction():
        for name, tensor in (*model.named_parameters(), *model.named_buffers()):
            values = tensor.detach()
            if dtype is not None and values.is_floating_point():
                values = values.to(getattr(torch, dtype))
            content = values.cpu().contiguous().reshape(-1).view(torch.uint8)
            # Unlike `numpy`, DLPack does not forbid resizing the tensor later.
            yield name, str(values.dtype), tuple(tensor.shape), hashlib.sha256(np.from_dlpack(content).data).digest()


def _is_setting(name: str, value: Any) -> bool:
    if _UNSETTLED_ATTRIBUTE.fullmatch(name) or (isinstance(value, str) and _DEVICE.fullmatch(value)):
        return False
    values = value if type(value) in (tuple, list) else [value]
    return all(type(each) in _SCALARS for each in values)
