"""Observes whether torch code branches on the values of its tensors, or takes its sizes from them.

No sample shows every branch, but a read of a value shows that there may be others. The caller has checked that torch is
imported.
"""

from __future__ import annotations

import sys
import traceback
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from ensemblectl.saving.packing.user_code import is_user_module

_SCALAR_READS = {"__bool__", "__float__", "__index__", "__int__", "allclose", "equal", "is_nonzero", "item"}
_INTERMEDIARIES = {"torch", "ensemble_runtime", "ensemblectl"}
_OUTER_FUNCTIONS = ("forward", "predict_tensors")
"""Within them, the caller is a layer of torch, or `save` itself."""

_SELECTIONS = {"argwhere", "bincount", "masked_select", "nms", "nonzero", "unique", "unique_consecutive"}
_CONVERSIONS = {"__array__", "__bool__", "__float__", "__index__", "__int__", "item", "numpy", "tolist"}


class ValueReads(TorchFunctionMode):  # type: ignore[misc]
    """Notices if the user's own code turns a tensor into a scalar, on which the other rows of a batch may depend.

    Libraries do that only to choose between equivalent kernels.
    """

    line: str | None = None
    """The file and the number of the first such line."""

    def __torch_function__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(operator, "__name__", "") in _SCALAR_READS and self.line is None:
            self.line = _find_users_line()
        return operator(*args, **(kwargs or {}))


def _find_users_line() -> str | None:
    """Return the line that has called torch, if it is in the user's code."""
    for frame, number in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.partition(".")[0] not in _INTERMEDIARIES:
            return f"{frame.f_code.co_filename}:{number}" if is_user_module(sys.modules.get(module)) else None
        if frame.f_code.co_name in _OUTER_FUNCTIONS:
            return None
    return None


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
