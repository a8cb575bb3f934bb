"""Detects and undoes what `predict` does to torch modules. The caller has checked that torch is imported."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ensemblectl.saving.packing.user_code import is_user_module
from ensemblectl.saving.reading.module_state import preserve_module


@contextmanager
def record_writes(model: Any) -> Iterator[list[str]]:
    """Collect the attributes of a module and its parts that the user's code assigns, even if it keeps their values."""
    parts = set(map(id, model.modules()))
    written: list[str] = []
    assign = torch.nn.Module.__setattr__

    def record(module: Any, name: str, value: Any) -> None:
        caller = sys.modules.get(str(sys._getframe(1).f_globals.get("__name__")))
        if id(module) in parts and is_user_module(caller):
            written.append(name)
        assign(module, name, value)

    torch.nn.Module.__setattr__ = record
    try:
        yield written
    finally:
        torch.nn.Module.__setattr__ = assign


@contextmanager
def preserve_modules(modules: Sequence[Any]) -> Iterator[None]:
    """Restore the attributes, buffers, weights and gradients of the user's modules after the block."""
    with ExitStack() as stack:
        for module in modules:
            stack.enter_context(preserve_module(module))
            for weight in module.parameters():
                stack.callback(_restore_weight, weight, weight.data, weight.detach().to("cpu", copy=True), weight.grad)
                weight.grad = None
        yield


def _restore_weight(weight: Any, tensor: Any, earlier: Any, gradient: Any) -> None:
    # `cuda()` and `half()` replace the tensor, which must match the restored buffers.
    if (weight.device, weight.dtype) != (tensor.device, tensor.dtype):
        weight.data = tensor
    if not torch.equal(weight.detach().to("cpu", earlier.dtype), earlier):
        with torch.inference_mode(weight.is_inference()), torch.no_grad():
            weight.copy_(earlier)
    weight.grad = None if gradient is None else gradient.to(weight)
