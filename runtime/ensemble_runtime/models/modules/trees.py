"""Separates the tensors of any value from the containers and constants around them."""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Hashable, Iterable
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple

import torch

_DEVICE = "device"


class Tree(NamedTuple):
    """The arguments of a call, or its output."""

    skeleton: bytes
    """A pickle without the tensors. Equal structures with equal constants have equal bytes."""
    tensors: list[Any]

    def with_tensors(self, tensors: Iterable[Any]) -> Tree:
        """Return the same structure around other tensors."""
        return Tree(self.skeleton, list(tensors))

    def describe_form(self) -> Hashable:
        """Return what two trees have in common if they differ only in their sizes and values."""
        return self.skeleton, *((tensor.dtype, tensor.ndim) for tensor in self.tensors)

    def describe_shapes(self) -> Hashable:
        """Return what two trees have in common if they differ only in their values."""
        return self.skeleton, *((tensor.dtype, tensor.shape) for tensor in self.tensors)

    def count_rows(self) -> int:
        """Return the size of the first axis, or 0 unless all tensors agree on it."""
        sizes = {tensor.shape[0] if tensor.ndim else 0 for tensor in self.tensors}
        return int(sizes.pop()) if len(sizes) == 1 else 0

    def repeat_first_row(self, rows: int) -> Tree:
        """Return a batch of copies of the first row, in the same memory format."""
        return self.with_tensors(allocate_like(tensor, rows).copy_(tensor[:1]) for tensor in self.tensors)

    def has_same_values(self, other: Tree) -> bool:
        """Return whether a module would get the same arguments from both."""
        return self.describe_shapes() == other.describe_shapes() and all(map(torch.equal, self.tensors, other.tensors))


def is_channels_last(tensor: Any) -> bool:
    """Return whether a batch of images has the memory format for which cuDNN chooses other kernels."""
    return not tensor.is_contiguous() and bool(tensor.is_contiguous(memory_format=torch.channels_last))


def allocate_like(tensor: Any, rows: int, **options: Any) -> Any:
    """Return an empty tensor with another number of rows. `options` are those of `torch.empty`."""
    memory_format = torch.channels_last if is_channels_last(tensor) else torch.contiguous_format
    defaults = {"dtype": tensor.dtype, "device": tensor.device, "memory_format": memory_format}
    return torch.empty((rows, *tensor.shape[1:]), **defaults | options)


class _TreePickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=5)
        self.fast = True  # a memo would distinguish equal objects from identical ones
        self.tensors: list[Any] = []

    def persistent_id(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            if value.layout is not torch.strided or value.is_nested or value.is_quantized:
                raise TypeError("got a tensor that is not dense")
            self.tensors.append(value.detach())
            return len(self.tensors) - 1
        if isinstance(value, torch.device):
            return _DEVICE
        if isinstance(value, type) and not _is_importable(value):
            return value.__module__, value.__qualname__
        return None

    def reducer_override(self, value: Any) -> Any:
        if type(value).__name__ == "BatchEncoding":  # it also holds its text, so no two calls would share a batch
            return type(value), (dict(value),)
        return NotImplemented


class _TreeUnpickler(pickle.Unpickler):
    def __init__(self, tree: Tree, device: Any) -> None:
        super().__init__(io.BytesIO(tree.skeleton))
        self._tensors = tree.tensors
        self._device = device

    def persistent_load(self, key: Any) -> Any:
        if key == _DEVICE:
            return torch.device(self._device)
        return self._tensors[key] if isinstance(key, int) else _find_loaded_class(*key)


def flatten(value: Any) -> Tree:
    """Return the tree of a value.

    Raises:
        TypeError: Some part of it cannot be pickled.
    """
    file = io.BytesIO()
    pickler = _TreePickler(file)
    try:
        pickler.dump(value)
    except Exception as error:  # an object's own methods may raise anything
        raise TypeError(str(error)) from error
    return Tree(file.getvalue(), pickler.tensors)


def rebuild(tree: Tree, device: Any) -> Any:
    """Return the value of a tree that the same program has made. Each `torch.device` in it becomes `device`."""
    return _TreeUnpickler(tree, device).load()


def _is_importable(owner: type) -> bool:
    """The classes of a notebook exist in the processes that have loaded its pickle, but in none of their modules."""
    if owner.__module__ == "builtins":
        return True
    try:
        return owner.__module__ != "__main__" and attrgetter(owner.__qualname__)(sys.modules[owner.__module__]) is owner
    except (KeyError, AttributeError):
        return False


@cache
def _find_loaded_class(module: str, name: str) -> type:
    short_name = name.rpartition(".")[2]  # cloudpickle does not always restore the qualified name
    pending: list[type] = [object]
    while pending:
        owner = pending.pop()
        if owner.__name__ == short_name and owner.__module__ == module:
            return owner
        pending += type.__subclasses__(owner)
    raise TypeError(f"this process has no class {module}.{name}")
