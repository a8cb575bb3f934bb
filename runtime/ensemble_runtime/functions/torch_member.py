"""Runs a torch module that could not be exported, or a callable that used a GPU, eagerly on its cell's device."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch

from ensemble_runtime.backends.python import LoadContext
from ensemble_runtime.backends.torch.graph import with_tf32
from ensemble_runtime.config import Precision
from ensemble_runtime.devices.torch_placement import list_tensors
from ensemble_runtime.functions.member import SavedCallable
from ensemble_runtime.functions.structures import flatten_arguments, rebuild

_AUTOCAST_DTYPES: dict[str, Any] = {Precision.FP16: torch.float16, Precision.BF16: torch.bfloat16}


class SavedTorchCallable(SavedCallable):
    """The base of the class in such a member's ``model.py``."""

    def load(self, context: LoadContext) -> None:
        super().load(context)
        if context.device == "cpu":
            return
        call = self._layout.call
        if call.is_torch:
            _move_module(self._model, context.device)
        if call.method is None:
            self._model = partial(_call_on_gpu, self._model, context)
        else:
            method = partial(_call_on_gpu, getattr(self._model, call.method), context)
            self._model = SimpleNamespace(**{call.method: method})


def _move_module(module: Any, device: str) -> None:
    module.to(device)
    for tensor in list_tensors(module):
        if tensor.is_cpu and not tensor.is_quantized:
            tensor.data = tensor.data.to(device)


def _call_on_gpu(function: Callable[..., Any], context: LoadContext, /, *args: Any, **kwargs: Any) -> Any:
    structure, leaves = flatten_arguments((args, kwargs))
    if any(isinstance(leaf, torch.Tensor) for leaf in leaves):  # Keras takes arrays, in containers of exact types
        moved = [leaf.to(context.device) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves]
        args, kwargs = rebuild(structure, moved)

    call = with_tf32(partial(function, *args, **kwargs), tf32=context.precision != Precision.FP32_STRICT)
    dtype = _AUTOCAST_DTYPES.get(context.precision)
    with torch.autocast("cuda", dtype, enabled=dtype is not None):
        return call()
