"""Copies a torch module from training into the form in which it is served."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch

_PARALLEL_WRAPPERS = (torch.nn.DataParallel, torch.nn.parallel.DistributedDataParallel)
_HALF_DTYPES = (torch.float16, torch.bfloat16)


def unwrap_module(module: Any) -> Any:
    """Return the module within `torch.compile` and DataParallel."""
    while isinstance(module, _PARALLEL_WRAPPERS) or hasattr(module, "_orig_mod"):
        module = module._orig_mod if hasattr(module, "_orig_mod") else module.module
    return module


def copy_for_inference(module: Any) -> Any:
    """Return a copy on the CPU, in eval mode, in at least FP32, and without compilation or DataParallel."""
    module = unwrap_module(module)
    with torch.no_grad():  # TorchScript clones its own parameters
        copy = deepcopy(module, _copy_tensors(module))
    for parent in list(copy.modules()):
        for name, child in parent.named_children():
            if hasattr(child, "_orig_mod"):
                setattr(parent, name, child._orig_mod)
        if isinstance(parent, torch.nn.DataParallel):  # its parent may refer to its `module`, so it stays
            parent.device_ids = []
        if hasattr(vars(parent).get("forward"), "_torchdynamo_orig_callable"):  # it would run the original
            del parent.forward
    copy.cpu().eval()
    has_halves = any(parameter.dtype in _HALF_DTYPES for parameter in copy.parameters())
    return copy.float() if has_halves else copy


def _copy_tensors(module: Any) -> dict[int, Any]:
    """Return a memo for `deepcopy`, which would allocate on the GPU, and rejects the results of `weight_norm`."""
    tensors = [*module.parameters(), *module.buffers()]
    for part in module.modules():
        tensors += [value for value in vars(part).values() if isinstance(value, torch.Tensor)]
    memo = {}
    for tensor in tensors:
        copy = tensor.detach().to("cpu", copy=True)
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        memo[id(tensor)] = torch.nn.Parameter(copy, requires_grad=False) if is_parameter else copy
    return memo
