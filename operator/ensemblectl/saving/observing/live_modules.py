"""Calls the user's own torch module, on its device and in its precision, and leaves it as it was."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, NamedTuple

import torch

from ensemble_runtime.checks import tolerances
from ensemble_runtime.models.devices.torch_placement import HALF_DTYPES, unwrap_module
from ensemble_runtime.programs.functions.structures import flatten_arguments, rebuild
from ensemblectl.saving.reading.cpu_calls import skip_compilation
from ensemblectl.saving.reading.module_state import preserve_module
from ensemblectl.saving.reading.torch_modules import find_forward_substitute


class _Convention(NamedTuple):
    """A convention by which a notebook passes floats to a module."""

    dtype: Any = None
    """None leaves them as the copy gets them."""
    uses_autocast: bool = False


class LiveModule:
    """A callable like the module, which takes its tensors on the CPU."""

    def __init__(self, original: Any) -> None:
        # DistributedDataParallel would wait for the other ranks. A wrapper with hooks is part of the model, however.
        has_hooks = bool(original._forward_hooks or original._forward_pre_hooks)
        self._module = original if has_hooks else unwrap_module(original)
        self.method = find_forward_substitute(self._module)
        """The method that is called instead of the module, if any."""
        tensors = [*self._module.parameters(), *self._module.buffers()]
        self._device = tensors[0].device if tensors else torch.device("cpu")
        weights = [weight for weight in self._module.parameters() if weight.is_floating_point()]
        self._dtypes = list(dict.fromkeys(weight.dtype for weight in weights))
        self._halves = [dtype for dtype in self._dtypes if dtype in HALF_DTYPES]
        self._conventions = [_Convention(), *map(_Convention, self._halves)]
        self._conventions += [_Convention(dtype, uses_autocast=True) for dtype in self._halves]

    @property
    def setting(self) -> str:
        """Its precision and its device, for messages."""
        dtype = next(iter([*self._halves, *self._dtypes]), torch.float32)
        return f"{str(dtype).removeprefix('torch.')} on {self._device}"

    @property
    def has_halves(self) -> bool:
        """Whether some of its weights have 16 bits."""
        return bool(self._halves)

    @property
    def tolerance(self) -> float:
        """The difference from a copy on the CPU in FP32 that rounding explains."""
        if self._halves:
            return tolerances.COMPILED_HALF.relative
        return tolerances.FP32.relative if self._device.type == "cpu" else tolerances.TF32.relative

    @property
    def is_training(self) -> bool:
        """Whether the module as a whole is in training mode."""
        return _is_training(unwrap_module(self._module))

    def list_training_layers(self) -> list[str]:
        """Return the names of the parts that are in training mode."""
        return [name for name, part in unwrap_module(self._module).named_modules() if _is_training(part)]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the module. It does not declare the dtype of its arguments, so the first call tries each in turn."""
        errors = []
        for convention in self._conventions:
            try:
                output = self._call(convention, args, kwargs)
            except (RuntimeError, TypeError, ValueError) as error:
                errors.append(error)
            else:
                self._conventions = [convention]
                return output
        raise errors[0]

    def _call(self, convention: _Convention, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        structure, leaves = flatten_arguments((args, kwargs))
        own_args, own_kwargs = rebuild(structure, [self._move(leaf, convention.dtype) for leaf in leaves])
        autocast = torch.autocast(self._device.type, convention.dtype) if convention.uses_autocast else nullcontext()
        function = self._module if self.method is None else getattr(self._module, self.method)
        with autocast, skip_compilation():
            return function(*own_args, **own_kwargs)

    def _move(self, leaf: Any, dtype: Any) -> Any:
        if not isinstance(leaf, torch.Tensor):
            return leaf
        is_converted = dtype is not None and leaf.is_floating_point()
        return leaf.to(self._device, dtype if is_converted else leaf.dtype, copy=True)

    @contextmanager
    def preserve_state(self, *, in_eval_mode: bool) -> Iterator[None]:
        """Undo what calls in the block do to the module's attributes and buffers, and to the random generators."""
        gpus = [self._device] if self._device.type == "cuda" else []
        with ExitStack() as stack:
            stack.enter_context(torch.random.fork_rng(gpus))
            stack.enter_context(preserve_module(self._module))
            for part in self._module.modules():
                # `eval()` may do more than this, and a LoRA layer's changes its weights.
                if in_eval_mode and _is_training(part):
                    stack.callback(setattr, part, "training", True)
                    part.training = False
            yield


def _is_training(module: Any) -> bool:
    return bool(getattr(module, "training", False))  # frozen TorchScript has no mode
