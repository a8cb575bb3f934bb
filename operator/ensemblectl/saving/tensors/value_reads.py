"""Finds torch code that branches on the values of its tensors. The caller has checked that torch is imported."""

from __future__ import annotations

import sys
import traceback
from typing import Any

from torch.overrides import TorchFunctionMode

from ensemblectl.saving.packing.user_code import is_user_module

_SCALAR_READS = {"__bool__", "__float__", "__index__", "__int__", "allclose", "equal", "is_nonzero", "item"}
_INTERMEDIARIES = {"torch", "ensemble_runtime", "ensemblectl"}
_OUTER_FUNCTIONS = ("forward", "predict_tensors")
"""Within them, the caller is a layer of torch, or `save` itself."""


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
