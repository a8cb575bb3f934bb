"""Detects a write to any byte of a model's arrays and tensors, before each call of its member.

A member has a copy of the weights, and returns wrong results once the user's code has changed the model's. Arrays and
small tensors are compared with copies. That would take too long for a network's weights, whose versions show a write
instead.

Only an alias from `data`, `numpy` or DLPack can write without a new version. Those methods are wrapped to report each
new alias, and an older one shows in the number of the storage's users. The storage then has a checksum for as long as
the alias lives.
"""

from __future__ import annotations

import ctypes
import sys
import weakref
import zlib
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from functools import cache, wraps
from operator import attrgetter, methodcaller
from pathlib import Path
from typing import Any

import numpy as np

MAX_COMPARED_BYTES = 2**26
"""A model with more bytes that only a comparison can guard keeps its own method."""
_MAX_COPIED_BYTES = 2**22
"""A larger buffer has a checksum, which is slower to compare, but takes no memory."""
_SMALL_TENSOR_BYTES = 2**12
_FIRST_BYTES = 256

_get_version = attrgetter("_version")
_get_address = methodcaller("data_ptr")

_watches: dict[int, weakref.WeakSet[WatchedStorage]] = {}
"""By the address of a storage's C++ object. The methods of `torch.Tensor` are global, so this is too."""


class Weights:
    """A snapshot of some arrays and tensors."""

    def __init__(
        self,
        arrays: Sequence[np.ndarray[Any, Any]],
        tensors: Sequence[Any],
        *,
        patches_torch: bool,
        is_reloaded: bool = False,
    ) -> None:
        """Take the snapshot.

        Args:
            patches_torch: Without it, a new alias of a large tensor shows only if it writes to the first bytes.
            is_reloaded: The code writes the same values again, so all bytes are compared, and no versions.
        """
        self._arrays = arrays
        """Like `_storages`, they keep the addresses of the views valid, and unique."""
        views = [_view_array(values) for values in arrays if values.size]
        self._has_tensors = bool(tensors)
        with self._bypass_torch_modes():
            self._dense = list(filter(_is_dense, tensors))
            self._storages = [tensor.untyped_storage() for tensor in self._dense]
            compared, self._watched = _divide_tensors(self._dense, compares_all=is_reloaded)
            self._versioned = _list_versioned(tensors, excluded=compared if is_reloaded else ())
            self._versions = self._read_versions()
            views += map(_view_tensor, compared)
            views += [storage.view_bytes(_FIRST_BYTES) for storage in self._watched]
        if patches_torch and self._watched:
            report_new_aliases()

        self.compared_bytes = sum(map(len, views))
        """What each check reads."""
        if self.compared_bytes > MAX_COMPARED_BYTES:
            views = []
        self._small_views = [view for view in views if len(view) <= _MAX_COPIED_BYTES]
        self._copies = list(map(bytes, self._small_views))
        self._large_views = [view for view in views if len(view) > _MAX_COPIED_BYTES]
        self._checksums = list(map(zlib.crc32, self._large_views))

    def is_unchanged(self) -> bool:
        """Return whether all bytes are known to be those of the snapshot."""
        if self._has_tensors and not self._has_same_tensors():
            return False  # a view must not be read once its tensor has another address
        if self._large_views and list(map(zlib.crc32, self._large_views)) != self._checksums:
            return False
        # Unlike `==`, `startswith` takes any buffer, and compares it with `memcmp`.
        has_same_bytes = all(map(bytes.startswith, self._copies, self._small_views))
        return has_same_bytes and self.compared_bytes <= MAX_COMPARED_BYTES

    def _has_same_tensors(self) -> bool:
        with self._bypass_torch_modes():
            if self._read_versions() != self._versions:
                return False
        return all(storage.is_unchanged() for storage in filter(attrgetter("has_alias"), self._watched))

    def _read_versions(self) -> list[int]:
        return [*map(_get_version, self._versioned), *map(_get_address, self._dense)]

    def _bypass_torch_modes(self) -> Any:
        """A `Placement` would otherwise be called for each attribute of each tensor."""
        return sys.modules["torch"]._C.DisableTorchFunction() if self._has_tensors else nullcontext()


def _list_versioned(tensors: Sequence[Any], *, excluded: Sequence[Any]) -> list[Any]:
    excluded_ids = set(map(id, excluded))
    versioned = [tensor for tensor in tensors if not tensor.is_inference()]
    return [tensor for tensor in versioned if id(tensor) not in excluded_ids]


def _divide_tensors(tensors: Sequence[Any], *, compares_all: bool) -> tuple[list[Any], list[WatchedStorage]]:
    """Return the tensors that must be compared, and the storages of all others."""
    by_storage: dict[int, list[Any]] = {}
    for tensor in tensors:
        if tensor.is_cpu and tensor.numel() and tensor.data_ptr():
            by_storage.setdefault(tensor.untyped_storage()._cdata, []).append(tensor)
    compared = []
    watched = []
    for sharing in by_storage.values():
        first = sharing[0]
        is_small = first.untyped_storage().nbytes() <= _SMALL_TENSOR_BYTES
        lacks_version = first.is_inference()
        if compares_all or is_small or lacks_version or is_borrowed(first):
            compared += sharing
        else:
            watched.append(WatchedStorage(sharing))
    return compared, watched


def _is_dense(tensor: Any) -> bool:
    return str(tensor.layout) == "torch.strided" and not tensor.is_nested


def _view_array(values: np.ndarray[Any, Any]) -> Any:
    return _view_elements(values.ctypes.data, values.shape, values.strides, values.itemsize)


def _view_tensor(tensor: Any) -> Any:
    """A NumPy view would forbid resizing it."""
    size = tensor.element_size()
    return _view_elements(tensor.data_ptr(), tensor.shape, [size * stride for stride in tensor.stride()], size)


def _view_elements(address: int, shape: Sequence[int], strides: Sequence[int], element_bytes: int) -> Any:
    """Return a buffer from the lowest address of an element to the highest. `strides` are in bytes."""
    spans = [(length - 1) * stride for length, stride in zip(shape, strides, strict=True)]
    start = address + sum(span for span in spans if span < 0)
    return (ctypes.c_char * (sum(map(abs, spans)) + element_bytes)).from_address(start)


class WatchedStorage:
    """The memory of some tensors. Its checksum is computed only while an alias may write to it."""

    def __init__(self, tensors: Sequence[Any]) -> None:
        """`tensors` share the storage, and the caller checks their versions."""
        self._storage = tensors[0].untyped_storage()
        bases = [tensor._base for tensor in tensors if tensor._base is not None]
        self._own_users = 1 + len(set(map(id, (*tensors, *bases))))
        self._checksum = 0
        self.has_alias = False
        _watches.setdefault(self._storage._cdata, weakref.WeakSet()).add(self)
        if self._has_other_users():
            self.add_alias()

    def add_alias(self) -> None:
        """Remember the content, before an alias can change it."""
        if not self.has_alias:
            self._checksum = self._compute_checksum()
            self.has_alias = True

    def is_unchanged(self) -> bool:
        """Return whether no alias has changed the content. It requires `has_alias`."""
        has_other_users = self._has_other_users()
        if self._compute_checksum() != self._checksum:
            return False
        self.has_alias = has_other_users
        return True

    def view_bytes(self, count: int) -> Any:
        """Return a buffer with the first bytes of the storage."""
        return (ctypes.c_char * count).from_address(self._storage.data_ptr())

    def _has_other_users(self) -> bool:
        return bool(sys.modules["torch"]._C._storage_Use_Count(self._storage._cdata) > self._own_users)

    def _compute_checksum(self) -> int:
        return zlib.crc32(self.view_bytes(self._storage.nbytes()))


def is_borrowed(tensor: Any) -> bool:
    """Return whether another library owns a tensor's memory, and may write to it, as after `torch.from_numpy`."""
    storage = tensor.untyped_storage()
    if storage.resizable() or _is_mapped_file(storage.data_ptr()):
        return False
    try:
        sys.modules["torch"]._lazy_clone(tensor.detach())  # it takes only torch's own memory, and copies none
    except RuntimeError:
        return True
    return False


def _is_mapped_file(address: int) -> bool:
    """Return whether an address is in a private mapping of a file, as the weights from safetensors are."""
    with suppress(OSError), Path("/proc/self/maps").open() as mappings:
        for line in mappings:
            start, _, rest = line.partition("-")
            if int(start, 16) > address:
                break
            end, permissions, _, _, inode, *_ = rest.split()
            if address < int(end, 16):
                return inode != "0" and permissions.endswith("p")
    return False


@cache
def report_new_aliases() -> None:
    """Wrap the methods of `torch.Tensor` for the life of the process."""
    tensor_class = sys.modules["torch"].Tensor
    data = tensor_class.data
    tensor_class.data = property(_report_alias(data.__get__), data.__set__, doc=data.__doc__)
    for name in ("numpy", "__dlpack__"):
        setattr(tensor_class, name, _report_alias(getattr(tensor_class, name)))


def _report_alias(create_alias: Callable[..., Any]) -> Callable[..., Any]:
    torch = sys.modules["torch"]

    @wraps(create_alias)
    def report(tensor: Any, *args: Any, **kwargs: Any) -> Any:
        if _watches and not torch.compiler.is_compiling():
            # A sparse tensor, for one, has no storage.
            with suppress(RuntimeError), torch._C.DisableTorchFunction():
                for watch in _watches.get(tensor.untyped_storage()._cdata, ()):
                    watch.add_alias()
        return create_alias(tensor, *args, **kwargs)

    return report
