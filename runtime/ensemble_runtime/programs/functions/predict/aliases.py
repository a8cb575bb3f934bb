"""Watches the ways to write to a torch tensor that leave its version as it is: `data`, `numpy` and DLPack.

Each returns what it always does, and first reports the alias to those who watch that storage. An alias from before the
watch shows in the number of the storage's users.
"""

from __future__ import annotations

import ctypes
import sys
import weakref
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, wraps
from pathlib import Path
from typing import Any

_watches: dict[int, weakref.WeakSet[WatchedStorage]] = {}
"""By the address of a storage's C++ object. The methods of `torch.Tensor` are global, so this is too."""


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
