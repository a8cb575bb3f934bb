"""Finds out whether the tracer may unroll a module's loops over tensors, as in a handwritten recurrent layer.

The tracer warns of each such loop, and torch.export takes minutes for the thousands of operators in one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.overrides import TorchFunctionMode

from ensemblectl.importing.authoring.dimensions import MAX_CHECKED_ROWS
from ensemblectl.saving.formats.stored import Task


class _LengthRecorder(TorchFunctionMode):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.lengths: list[int] = []

    def __torch_function__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **kwargs or {})
        name = getattr(operator, "__name__", "")
        if name == "__len__":
            self.lengths.append(result)
        elif name == "unbind":  # iteration calls it
            self.lengths.append(len(result))
        return result


def has_fixed_lengths(task: Task, module: Any, arguments: Sequence[Any]) -> bool:
    """Return whether each `len` of a tensor, and each iteration over one, is independent of the inputs."""
    if not all(spec.fixed for spec in task.inputs):
        return False
    row_counts = [1] if task.layout.runs_alone else [1, 2, MAX_CHECKED_ROWS]
    try:
        first = _record_lengths(module, arguments, row_counts[0])
        return all(_record_lengths(module, arguments, rows) == first for rows in row_counts[1:])
    except Exception:  # fake tensors have no values, so a size that depends on those raises
        return False


def _record_lengths(module: Any, arguments: Sequence[Any], rows: int) -> list[int]:
    with FakeTensorMode(allow_non_fake_inputs=True), _LengthRecorder() as recorder:
        module(*(torch.empty(rows, *tensor.shape[1:], dtype=tensor.dtype) for tensor in arguments))
    return list(recorder.lengths)
