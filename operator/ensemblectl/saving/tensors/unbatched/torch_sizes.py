"""Observes whether the sizes of a torch module's tensors can depend on their values."""

from __future__ import annotations

from typing import Any

import torch

_SELECTIONS = {"argwhere", "bincount", "masked_select", "nms", "nonzero", "unique", "unique_consecutive"}
_CONVERSIONS = {"__array__", "__bool__", "__float__", "__index__", "__int__", "item", "numpy", "tolist"}


class SizeWatch(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Observes the operations of a module."""

    has_read_values = False
    """Whether it has selected elements by their values, or has handed values to Python."""

    def __init__(self, module: Any) -> None:
        super().__init__()
        self._module = module

    def call(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module."""
        with self:
            return self._module(*args, **kwargs)

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_read_values |= _is_reading_values(getattr(function, "__name__", ""), args)
        return function(*args, **(kwargs or {}))


def _is_reading_values(name: str, args: Any) -> bool:
    if name == "where":
        return len(args) == 1
    if name == "__getitem__":
        indices = args[1] if isinstance(args[1], tuple) else (args[1],)
        return any(map(_is_selecting, indices))
    return name in _SELECTIONS or name in _CONVERSIONS


def _is_selecting(index: Any) -> bool:
    if isinstance(index, slice):
        return isinstance(index.start, torch.Tensor) or isinstance(index.stop, torch.Tensor)
    return isinstance(index, torch.Tensor) and index.dtype is torch.bool
