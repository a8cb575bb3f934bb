"""Calls the user's code as a process without a GPU will, although its tensors stay on the notebook's GPU."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from operator import getitem
from typing import Any

import torch
from torch.utils._pytree import tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from ensemble_runtime.config import Precision
from ensemble_runtime.models.devices.captured_models import load_script_module
from ensemble_runtime.models.devices.torch_placement import GPU_TYPES, Operator, PlacementMode

_MODULE_CONVERSIONS = {"to", "cuda", "cpu", "half", "bfloat16", "float", "__set__"}
"""`Module.to` stores the results of these, so a copy would end up in the user's module."""
PRECISIONS = {torch.float16: Precision.FP16, torch.bfloat16: Precision.BF16}


class CpuMode(PlacementMode):
    """Also replaces each tensor on a GPU by a copy on the CPU, as unpickling will."""

    def __init__(self, *, widens_halves: bool) -> None:
        super().__init__("cpu", widens_halves=widens_halves)
        self._copies = WeakIdKeyDictionary()
        self._script_copies: dict[Any, Any] = {}
        self.autocast_precision: Precision | None = None
        """That of the code's own autocast on a GPU, which has no effect here."""
        self.gpu_precision: Precision | None = None
        """Set if the code computes in 16 bits on its GPU, because of its weights or of any autocast."""
        self._has_gpu_weights = False

    def record_weights(self, weights: Iterable[Any]) -> None:
        """Record the device and the precision of the original's weights."""
        for weight in filter(_is_on_gpu, weights):
            self._has_gpu_weights = True
            self.gpu_precision = PRECISIONS.get(weight.dtype, self.gpu_precision)

    def keep_precision(self, precision: Precision) -> None:
        """Record the precision on a GPU. Here the code then computes in FP32, which any replica can reproduce."""
        self.gpu_precision = precision
        self.widens_halves = True

    def allows_cpu_autocast(self, dtype: Any) -> bool:
        """With weights on a GPU, the code has taken the device from a tensor, and means that GPU."""
        precision = PRECISIONS.get(dtype or torch.get_autocast_dtype("cuda"))
        if precision is not None and (self._has_gpu_weights or self.seen_gpu is not None):
            self.autocast_precision = precision
            self.keep_precision(precision)
        return super().allows_cpu_autocast(dtype)

    @property
    def has_changed_calls(self) -> bool:
        """Whether the code has run differently than in the notebook."""
        return self.seen_gpu is not None or self.has_seen_halves

    def __torch_function__(self, operator: Operator, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._record_autocast()
        is_conversion = getattr(operator, "__name__", "") in _MODULE_CONVERSIONS
        if is_conversion and args and _is_on_gpu(args[0]) and _is_converting_module():
            return args[0]
        args, kwargs = tree_map_only(_is_on_gpu, self._copy, (args, kwargs))
        return super().__torch_function__(operator, types, args, kwargs)

    def call_script(self, method: Any, args: Any, kwargs: Any) -> Any:
        """Call the method of a copy on the CPU, because TorchScript reads its weights without an operator."""
        self._record_autocast()
        if not torch.jit.is_tracing():  # an exporter has the copy of a whole member
            if method.owner not in self._script_copies:
                self._script_copies[method.owner] = self._copy_script(method.owner)
            method = self._script_copies[method.owner]._c._get_method(method.name)
        args, kwargs = tree_map_only(_is_on_gpu, self._copy, (args, kwargs))
        return super().call_script(method, args, kwargs)

    def _copy_script(self, owner: Any) -> Any:
        for weight in filter(_is_on_gpu, torch.jit._recursive.wrap_cpp_module(owner).parameters()):
            self.seen_gpu = weight.device
        return load_script_module(owner.save_to_buffer(), widens_halves=self.widens_halves)

    def _record_autocast(self) -> None:
        if torch.is_autocast_enabled("cuda"):
            self.autocast_precision = PRECISIONS.get(torch.get_autocast_dtype("cuda"), self.autocast_precision)
            self.gpu_precision = self.autocast_precision

    def _copy(self, tensor: Any) -> Any:
        self.seen_gpu = tensor.device
        if tensor not in self._copies:
            if isinstance(tensor, torch.nn.Parameter):
                self.record_weights([tensor])
            with torch.inference_mode(False):  # a later call may use it outside of that mode
                self._copies[tensor] = self.place(tensor.detach(), "cpu")
        return self._copies[tensor]


def _is_on_gpu(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.device.type in GPU_TYPES


def _is_converting_module() -> bool:
    return any(frame.f_code is torch.nn.Module._apply.__code__ for frame, _ in traceback.walk_stack(None))


class CallsInMode:
    """Stands for a model or a function, whose calls and methods run in a mode. It is pickled as that object alone."""

    __slots__ = ("__wrapped__", "_mode")  # `__dict__` is that of the object

    def __init__(self, target: Any, mode: PlacementMode) -> None:
        self.__wrapped__ = target
        self._mode = mode

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        # `predict` may have entered autocast for another model, which the mode must not take for this one's.
        with skip_compilation(), torch.autocast("cuda", torch.float16, enabled=False), self._mode:
            return self.__wrapped__(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.__wrapped__, name)
        return CallsInMode(value, self._mode) if name in ("predict", "predict_proba") else value

    def __reduce__(self) -> tuple[Any, ...]:
        return getitem, ([self.__wrapped__], 0)


def call_as_written(target: Any, mode: CpuMode) -> CallsInMode:
    """Return a callable that has run in a mode as it is in the notebook. Its arguments follow it to its GPU."""
    device = torch.device("cpu" if mode.seen_gpu is None else mode.seen_gpu)
    return CallsInMode(target, PlacementMode(str(device), widens_halves=False))


def has_gpu() -> bool:
    """Return whether torch can use a GPU in this process."""
    has_xpu = hasattr(torch, "xpu") and torch.xpu.is_available()  # torch 2.2 lacks it
    return bool(torch.cuda.is_available() or torch.backends.mps.is_available() or has_xpu)


def skip_compilation() -> AbstractContextManager[Any]:
    """Run compiled parts eagerly. They would be compiled again for each new size."""
    if "torch._dynamo" not in sys.modules:  # nothing is compiled, and the import takes seconds
        return nullcontext()
    if not hasattr(torch.compiler, "set_stance"):  # Before torch 2.6, compiled parts stay compiled.
        return nullcontext()
    stance: AbstractContextManager[Any] = torch.compiler.set_stance("force_eager")
    return stance
