"""Finds out from a module's operators whether one row of a batch can reach another.

Comparing outputs is not enough. A spectrogram that is clamped below the maximum of the whole batch has the same outputs
alone and among equally loud neighbours, and changes only beside a much louder one. But its operators show the fault:
one of them reduces a tensor that grows with the batch to one that does not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ensemble_runtime.models.modules.trees import Tree

_FEW_ROWS = 2
_MORE_ROWS = 3
"""With one row, torch skips some copies."""


class _Operator(NamedTuple):
    name: str
    input_sizes: list[int]
    output_sizes: list[int]


class _OperatorLog(TorchDispatchMode):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.operators: list[_Operator] = []

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operator(*args, **(kwargs or {}))
        name = operator.overloadpacket.__name__
        takes_only_dtype = name.startswith("new_")
        if not takes_only_dtype:
            self.operators.append(_Operator(name, _list_sizes((args, kwargs)), _list_sizes(result)))
        return result


def _list_sizes(values: Any) -> list[int]:
    return [value.numel() for value in tree_leaves(values) if isinstance(value, torch.Tensor)]


def has_independent_rows(call_module: Callable[[Tree], Tree], arguments: Tree) -> bool:
    """Return whether no operator mixes the rows of such arguments, and each output has one row for each.

    An operator that keeps the shape, such as a softmax over the rows, passes. It changes every output, however, so the
    comparison of a batch finds it.
    """
    logs = []
    skeletons = set()
    for rows in (_FEW_ROWS, _MORE_ROWS):
        batch = arguments.repeat_first_row(rows)
        with _OperatorLog() as log:
            output = call_module(batch)
        if output.count_rows() != rows:
            return False
        logs.append(log.operators)
        skeletons.add(output.skeleton)
    few, more = logs
    has_same_steps = len(skeletons) == 1 and len(few) == len(more)
    return has_same_steps and not any(map(_mixes_rows, few, more))


def _mixes_rows(few: _Operator, more: _Operator) -> bool:
    if few.name != more.name:
        return True
    if few.input_sizes == more.input_sizes:
        return False
    # Further outputs may be workspaces of any size. A product of all rows with each other grows faster than the rows.
    pairs = zip(few.output_sizes, more.output_sizes, strict=False)
    return not any(size > 0 and size * _MORE_ROWS == larger * _FEW_ROWS for size, larger in pairs)
