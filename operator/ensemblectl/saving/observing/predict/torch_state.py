"""Detects and undoes what `predict` does to torch modules. The caller has checked that torch is imported."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ensemblectl.saving.reading.module_state import preserve_module


def read_versions(module: Any) -> list[tuple[int, int]]:
    """Return a value that changes whenever a weight of a module is written or replaced."""
    weights = [weight for weight in module.parameters() if not weight.is_inference()]
    return [(weight.data_ptr(), weight._version) for weight in weights]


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
