"""Copies a torch module from training into the form in which it is served."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from copy import deepcopy
from types import CellType, FunctionType
from typing import Any

import torch

from ensemble_runtime.models.devices.torch_placement import HALF_DTYPES, list_tensors, unwrap_module
from ensemble_runtime.programs.functions.tensors.calls import PREDICT_METHODS


def find_forward_substitute(module: Any) -> str | None:
    """Return the name of the method that predicts, if a module has no `forward`."""
    forward = getattr(module, "forward", None)
    has_forward = getattr(forward, "__func__", None) is not torch.nn.Module.forward
    has_own_call = type(module).__call__ is not torch.nn.Module.__call__
    if has_forward or has_own_call:
        return None
    return next((name for name in PREDICT_METHODS if hasattr(module, name)), None)


def copy_for_inference(module: Any) -> Any:
    """Return a copy on the CPU, in eval mode, in at least FP32, and without compilation or DataParallel."""
    module = unwrap_module(module)
    memo = _copy_tensors(module)
    with torch.no_grad():  # TorchScript clones its own parameters
        copy = deepcopy(module, memo)
    for parent in list(copy.modules()):
        for hooks in (parent._forward_hooks, parent._forward_pre_hooks):
            for key, hook in list(hooks.items()):
                hooks[key] = _rebind_function(hook, memo)
        for name, child in parent.named_children():
            if hasattr(child, "_orig_mod"):
                setattr(parent, name, child._orig_mod)
        if isinstance(parent, torch.nn.DataParallel):  # its parent may refer to its `module`, so it stays
            parent.device_ids = []
        if hasattr(vars(parent).get("forward"), "_torchdynamo_orig_callable"):  # it would run the original
            del parent.forward
        elif "forward" in vars(parent):
            vars(parent)["forward"] = _rebind_function(vars(parent)["forward"], memo)
    method = find_forward_substitute(module)
    if method is not None:
        copy.forward = getattr(copy, method)
    copy.cpu().eval()
    return copy.float() if has_halves(module) else copy


def has_halves(module: Any) -> bool:
    """Return whether some of a module's weights have 16 bits."""
    return any(parameter.dtype in HALF_DTYPES for parameter in module.parameters())


def _copy_tensors(module: Any) -> dict[int, Any]:
    """Return a memo for `deepcopy`, which would allocate on the GPU, and rejects the results of `weight_norm`."""
    widens_halves = has_halves(module)
    memo = {}
    for tensor in list_tensors(module):
        dtype = torch.float32 if widens_halves and tensor.dtype in HALF_DTYPES else tensor.dtype
        copy = tensor.detach().to("cpu", dtype, copy=True)
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        memo[id(tensor)] = torch.nn.Parameter(copy, requires_grad=False) if is_parameter else copy
    return memo


def _rebind_function(function: Any, memo: dict[int, Any]) -> Any:
    """Return a function that refers to the copies in a memo of `deepcopy`, and not to their originals.

    `deepcopy` shares functions, so the hook `lambda ...: self.features.append(...)` would write to the original.
    """
    if not isinstance(function, FunctionType):
        return function
    cells = []
    for cell in function.__closure__ or ():
        cells.append(cell)
        with suppress(ValueError, KeyError):  # it is empty, or holds no part of the module
            cells[-1] = CellType(memo[id(cell.cell_contents)])
    namespace = function.__globals__
    names = [name for name in function.__code__.co_names if name in namespace]
    copied = {name: memo[id(namespace[name])] for name in names if id(namespace[name]) in memo}
    defaults = tuple(memo.get(id(value), value) for value in function.__defaults__ or ())
    # Unless it must change, the namespace stays shared, because `forward` may read a global that the hook sets.
    rebound = FunctionType(function.__code__, namespace | copied if copied else namespace, None, defaults, tuple(cells))
    rebound.__kwdefaults__ = function.__kwdefaults__
    vars(rebound).update(vars(function))
    is_changed = copied or _list_ids(cells, defaults) != _list_ids(function.__closure__, function.__defaults__)
    return rebound if is_changed else function


def _list_ids(cells: Sequence[CellType] | None, defaults: Sequence[Any] | None) -> list[int]:
    return list(map(id, (*(cells or ()), *(defaults or ()))))
