"""Runs a torch module that could not be exported, or a callable that used a GPU, on its cell's device."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from types import SimpleNamespace
from typing import Any, Self

import torch

from ensemble_runtime.config import Precision
from ensemble_runtime.models.backends.base import ModuleWrapper
from ensemble_runtime.models.backends.python import LoadContext
from ensemble_runtime.models.devices.torch_placement import move_module
from ensemble_runtime.programs.functions.pickled.member import SavedCallable
from ensemble_runtime.programs.functions.structures import flatten_arguments, rebuild

_AUTOCAST_DTYPES: dict[str, Any] = {Precision.FP16: torch.float16, Precision.BF16: torch.bfloat16}


class SavedTorchCallable(SavedCallable):
    """The base of the class in such a member's ``model.py``."""

    tf32_flags = (True, True)
    """Whether the user allowed TF32 in matrix products, and in cuDNN."""
    has_autocast = False
    """Whether the code applies autocast itself. Its other lines may rely on FP32."""
    can_wrap_module = False

    def load(self, context: LoadContext) -> None:
        super().load(context)
        if context.device == "cpu":
            return
        call = self._layout.call
        if call.is_torch:
            move_module(self._model, context.device)
        self.can_wrap_module = call.is_torch and not call.needs_autograd
        function = self._model if call.method is None else getattr(self._model, call.method)
        self._function = partial(self._call_on_gpu, function, context)
        self._replace_function(self._function)

    def wrap_module(self, wrap: ModuleWrapper) -> Self:
        """See `ModuleWrapping`."""
        member = copy(self)
        member._replace_function(wrap(self._objects["model"], self._function))
        return member

    def _replace_function(self, function: Callable[..., Any]) -> None:
        method = self._layout.call.method
        self._model = function if method is None else SimpleNamespace(**{method: function})

    def _call_on_gpu(self, function: Callable[..., Any], context: LoadContext, /, *args: Any, **kwargs: Any) -> Any:
        structure, leaves = flatten_arguments((args, kwargs))
        if any(isinstance(leaf, torch.Tensor) for leaf in leaves):  # Keras takes arrays, in containers of exact types
            moved = [leaf.to(context.device) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves]
            args, kwargs = rebuild(structure, moved)

        # The flags are global to a process with several members.
        flags = (False, False) if context.precision == Precision.FP32_STRICT else self.tf32_flags
        torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32 = flags
        dtype = None if self.has_autocast else _AUTOCAST_DTYPES.get(context.precision)
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            return function(*args, **kwargs)
