"""Loads and runs torch.export (``.pt2``) and TorchScript models."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelFormat, Precision, TensorSpec
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError
from ensemble_runtime.models.backends.base import Array, ModuleWrapper, cast_output, match_tensors
from ensemble_runtime.models.backends.checks import (
    classify_errors,
    make_batch,
    synthetic_inputs,
    try_predict,
)
from ensemble_runtime.models.backends.torch.archive import check_script, retry_with_torchvision
from ensemble_runtime.models.backends.torch.graph import (
    as_script,
    cast_weights,
    enable_dropout,
    has_switchable_dropout,
    has_torchscript,
    input_dtype,
    is_script,
    load_script,
    retarget_trace,
    suppress_warnings,
    uses_autograd,
    weight_dtypes,
    with_autograd,
    with_tf32,
)
from ensemble_runtime.models.devices.binding import thread_count

logger = logging.getLogger(__name__)

_TYPES: Mapping[Datatype, torch.dtype] = {
    datatype: torch.from_numpy(np.empty(0, datatype.numpy)).dtype
    for datatype in Datatype
    if datatype is not Datatype.BYTES
}
_DTYPES = {
    Precision.FP32: torch.float32,
    Precision.FP32_STRICT: torch.float32,
    Precision.TF32: torch.float32,
    Precision.FP16: torch.float16,
    Precision.BF16: torch.bfloat16,
}


_CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class Argument:
    """An input argument of a model."""

    name: str
    dtype: torch.dtype | None = None
    """The dtype as exported, or None if the format does not record it."""


@dataclass(frozen=True, slots=True)
class TorchSignature:
    """The inputs and outputs that a model file declares."""

    inputs: tuple[Argument, ...]
    outputs: tuple[str | None, ...] | None = None
    """The names of the flattened outputs, or None if they are known only after a call."""
    is_float64: bool = False
    """Whether floating-point inputs are passed as float64, whatever the member's precision."""


class TorchModel:
    """A torch callable with numpy inputs and outputs. On CPU in FP32, it copies neither."""

    framework = "torch"
    ignores_precision = False
    """Whether an engine computes in FP32, although the member asks for a reduced precision."""

    def __init__(
        self,
        forward: Callable[..., Any],
        signature: TorchSignature,
        member: Member,
        inputs: Sequence[TensorSpec],
        outputs: Sequence[TensorSpec],
        device: torch.device,
    ) -> None:
        """Wrap a callable.

        Args:
            forward: Takes positional inputs. It returns tensors, which may be nested in tuples, lists and dicts.
            signature: The model's names for them.
            member: Supplies the precision and the overrides of tensor names.
            device: The device that the inputs are copied to.

        Raises:
            ModelInvalidError: The model's inputs do not match the manifest's.
        """
        self._arguments = forward, signature, member, inputs, outputs, device
        # Calling `forward` directly saves the microseconds that a ScriptModule spends checking for hooks.
        self._forward = getattr(forward, "forward", forward) if is_script(forward) else forward
        self._run_arrays: Callable[[Sequence[Array]], list[Array]] | None = getattr(forward, "run_arrays", None)
        self.module: Any = forward
        """The torch module, which engines transform."""
        self._signature = signature
        self._output_overrides = member.outputs
        self._inputs = tuple(inputs)
        self._outputs = tuple(outputs)
        self.precision = torch.float64 if signature.is_float64 else _DTYPES[member.precision]
        self.device = device
        indices = match_tensors("inputs", [argument.name for argument in signature.inputs], inputs, member.inputs)
        self._order = [indices.index(i) for i in range(len(indices))]
        self._types = [
            self._input_dtype(argument, inputs[index])
            for argument, index in zip(signature.inputs, self._order, strict=True)
        ]
        self._output_indices: list[int] | None = None
        self._mutates_inputs = False
        self._inference = torch.inference_mode()
        self._update_fast_path()

    def _update_fast_path(self) -> None:
        """Determine whether the inputs can be passed without reordering, casting or copying."""
        wanted = [_TYPES[self._inputs[index].datatype] for index in self._order]
        in_order = self._order == sorted(self._order)
        self._passes_through = self.device.type == "cpu" and in_order and self._types == wanted

    def _input_dtype(self, argument: Argument, spec: TensorSpec) -> torch.dtype:
        given = _TYPES[spec.datatype]
        if given.is_floating_point and argument.dtype is not None and not argument.dtype.is_floating_point:
            name = str(argument.dtype).removeprefix("torch.")
            raise ModelInvalidError(
                f"input '{argument.name}' takes {name}, the manifest's '{spec.name}' is {spec.datatype}; "
                "change its `datatype`"
            )
        wanted = argument.dtype or given
        return self.precision if wanted.is_floating_point else wanted

    @property
    def output_indices(self) -> Sequence[int]:
        """The index of each of the manifest's outputs among the model's. It is valid after the first call."""
        return (0,) if self._output_indices is None else tuple(self._output_indices)  # see the fast path of `predict`

    @property
    def input_layout(self) -> tuple[tuple[int, ...], tuple[torch.dtype, ...], bool]:
        """The order and dtypes of the inputs, and whether the model mutates them."""
        return tuple(self._order), tuple(self._types), self._mutates_inputs

    def example_inputs(self) -> tuple[torch.Tensor, ...]:
        """Return synthetic inputs in the model's order and dtypes, on its device."""
        rows = synthetic_inputs(self, self._inputs, 2)
        return tuple(map(self._to_device, self._order, self._types, [rows] * len(self._order)))

    def dynamic_axes(self) -> list[list[int]]:
        """Return the dynamic axes of each input: the batch axis, and the manifest's variable dimensions."""
        shapes = [self._inputs[index].shape for index in self._order]
        return [[0, *(axis for axis, length in enumerate(shape, 1) if length < 0)] for shape in shapes]

    def with_forward(self, forward: Callable[..., Any]) -> TorchModel:
        """Return the same model, computed by another callable."""
        return self._copy_input_layout(TorchModel(forward, *self._arguments[1:]))

    def with_outputs(self, forward: Callable[..., Any], member: Member, outputs: Sequence[TensorSpec]) -> TorchModel:
        """Return a model with the same inputs and other outputs, such as those of a fused group."""
        _, signature, _, inputs, _, device = self._arguments
        return self._copy_input_layout(
            TorchModel(forward, TorchSignature(signature.inputs), member, inputs, outputs, device)
        )

    @property
    def can_wrap_module(self) -> bool:
        """See `ModuleWrapping`."""
        return self.framework == "torch" and self.device.type == "cuda"

    def wrap_module(self, wrap: ModuleWrapper) -> TorchModel:
        """See `ModuleWrapping`."""
        model = copy(self)
        model._forward = wrap(self.module, self.forward_native)
        model._output_indices = list(range(len(self._outputs)))
        return model

    def _copy_input_layout(self, model: TorchModel) -> TorchModel:
        model._mutates_inputs = self._mutates_inputs
        model._types = self._types
        model._update_fast_path()
        return model

    def protect_inputs(self) -> None:
        """Pass copies from here on if the model mutates its inputs, since other members read the same rows."""
        random = np.random.default_rng(0)
        batch = make_batch(self._inputs, 3, 5, random)
        before = [values.copy() for values in batch]
        self.predict(batch)
        self._mutates_inputs = not all(map(np.array_equal, batch, before))

    def detect_input_dtypes(self) -> None:
        """Detect by trial which integer inputs, such as pixels, the model needs as floats."""
        integers = [index for index, dtype in enumerate(self._types) if not dtype.is_floating_point]
        unknown = [index for index in integers if self._signature.inputs[index].dtype is None]
        if not unknown or self._can_run():
            return
        original = list(self._types)
        small = [index for index in unknown if original[index].itemsize == 1]
        for indices in (small, unknown):
            self._types = [self.precision if i in indices else dtype for i, dtype in enumerate(original)]
            self._update_fast_path()
            if indices and self._can_run():
                return
        self._types = original
        self._update_fast_path()

    def _can_run(self) -> bool:
        random = np.random.default_rng(0)
        for rows in (1, 2):
            batch = make_batch(self._inputs, rows, 32, random)
            if try_predict(self, batch) is not None:
                return True
        return False

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        if self._run_arrays is not None and self._passes_through and self._output_indices is not None:
            found = self._run_arrays(inputs)
            return [
                cast_output(found[index], spec) for index, spec in zip(self._output_indices, self._outputs, strict=True)
            ]
        if self._mutates_inputs:
            inputs = [values.copy() for values in inputs]
        with self._inference:
            if self._passes_through:
                result = self._forward(*map(torch.from_numpy, inputs))
            else:
                result = self._forward(*map(self._to_device, self._order, self._types, [inputs] * len(self._order)))
        if (
            self._passes_through
            and self._run_arrays is None
            and len(self._outputs) == 1
            and isinstance(result, torch.Tensor)
        ):
            return [cast_output(self._to_host(result), self._outputs[0])]  # the common case needs no lookup
        return [
            cast_output(self._to_host(tensor), spec)
            for tensor, spec in zip(self._select_outputs(result), self._outputs, strict=True)
        ]

    def forward_native(self, *inputs: torch.Tensor) -> list[torch.Tensor]:
        """Return the manifest's outputs for tensors in the model's own order and dtypes."""
        return self._select_outputs(self._forward(*inputs))

    def forward_on_device(self, inputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the outputs on the device, in the model's dtypes, for inputs in the manifest's order and dtypes."""
        if self._mutates_inputs:
            inputs = [tensor.clone() for tensor in inputs]
        given = (inputs[index].to(dtype) for index, dtype in zip(self._order, self._types, strict=True))
        return self._select_outputs(self._forward(*given))

    def _to_device(self, index: int, dtype: torch.dtype, inputs: Sequence[Array]) -> torch.Tensor:
        return torch.from_numpy(inputs[index]).to(self.device).to(dtype)  # a single `to` would cast on the CPU

    def _to_host(self, tensor: torch.Tensor) -> Array:
        if tensor.dtype is torch.bfloat16:  # numpy has no bfloat16
            tensor = tensor.float()
        array: Array = (tensor.detach() if tensor.requires_grad else tensor).cpu().numpy()
        return array

    def _select_outputs(self, result: Any) -> list[torch.Tensor]:
        """Return the tensors of a result that the manifest declares, in its order."""
        named = list(_flatten_output(result))
        if not named:
            raise ModelInvalidError(
                f"returns {type(result).__name__}, expected a tensor, or a tuple, list or dictionary of them"
            )
        if self._output_indices is None:  # every call returns the same structure
            names = self._signature.outputs
            if names is None or len(names) != len(named):
                names = tuple(name for name, _ in named)
            self._output_indices = match_tensors("outputs", names, self._outputs, self._output_overrides)
        return [named[index][1] for index in self._output_indices]


def load_torch(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
) -> TorchModel:
    """Load a torch.export or TorchScript archive as the reference model; see `ModelBackend.load`."""
    if text := next((spec.name for spec in (*inputs, *outputs) if spec.text), None):
        raise ModelInvalidError(
            f"'{text}' is text, which torch models do not support; use ONNX, or convert the text in the member's "
            "`prepare`"
        )
    torch.set_num_threads(thread_count(device))
    target = _torch_device(device)
    module, signature = _load_module(member, path, inputs, target)
    tf32 = member.precision is not Precision.FP32_STRICT
    forward = module if target.type == "cpu" else with_tf32(module, tf32=tf32)
    if member.dropout and not enable_dropout(module):
        raise ModelInvalidError(
            "`dropout`: the graph has no dropout operator; export the model with it, or remove this"
        )
    torch.seed()  # forked processes would otherwise draw the same dropout masks
    dtypes, needs_autograd = weight_dtypes(module), uses_autograd(module)
    if member.precision.full and torch.float64 in dtypes:
        signature = replace(signature, is_float64=input_dtype(module) is torch.float64)
    elif member.precision.full and not dtypes:
        signature = replace(signature, is_float64=any(spec.datatype is Datatype.FP64 for spec in inputs))
    if needs_autograd:
        forward = with_autograd(forward)
    if takes_image_list(module):
        forward = partial(detect_in_image, forward)
    reference = TorchModel(forward, signature, member, inputs, outputs, target)
    reference.module = module
    if needs_autograd or member.dropout or signature.is_float64 or torch.float64 in dtypes:
        reference.framework = "torch-reference"  # engines would round, or remove dropout and gradients
    reference.detect_input_dtypes()
    with contextlib.suppress(Exception):  # the warm-up reports a model that cannot run at all
        reference.protect_inputs()
    return reference


def takes_image_list(module: Any) -> bool:
    """Return whether a module takes a list of images in place of a batch, as torchvision's detectors do."""
    if not is_script(module):
        return False
    schema = module.forward.schema
    takes_list = any(str(argument.type) == "List[Tensor]" for argument in schema.arguments[1:2])
    return takes_list and "List[Dict[str, Tensor]]" in str(schema.returns[0].type)


def detect_in_image(forward: Callable[..., Any], batch: torch.Tensor) -> Mapping[str, torch.Tensor]:
    """Run a model that `takes_image_list` on a batch of one image, and return that image's tensors."""
    if len(batch) != 1:
        raise ValueError("a torchvision detector runs on single images; set the output's `kind: Detection`")
    with suppress_warnings():
        result = forward([batch[0].clone()])
    found: Mapping[str, torch.Tensor] = (result[-1] if isinstance(result, tuple) else result)[0]  # after the losses
    return found


def load_as_script(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], target: torch.device = _CPU
) -> torch.jit.ScriptModule:
    """Load a member's file onto a device as unoptimized TorchScript.

    Raises:
        Exception: Any error that torch raises on a graph that it cannot compile.
    """
    return as_script(_load_module(member, path, inputs, target)[0])


def load_fp32_module(member: Member, path: Path, inputs: tuple[TensorSpec, ...]) -> Any:
    """Load a member's file on CPU in FP32, whatever its precision, as TorchScript if this torch has it."""
    module = _load_module(member.model_copy(update={"precision": Precision.FP32}), path, inputs, _CPU)[0]
    return as_script(module) if has_torchscript() else module


def _load_module(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], target: torch.device
) -> tuple[Any, TorchSignature]:
    precision = _DTYPES[member.precision]
    with classify_errors(f"cannot be loaded by torch {torch.__version__}", ModelInvalidError):
        if member.model.format is ModelFormat.TORCH_EXPORT:
            from ensemble_runtime.models.backends.torch.export import load_export  # lazy: the import takes seconds

            flat = retry_with_torchvision(path, lambda: load_export(path, target, precision, member.model.allow_pickle))
            return flat.module, TorchSignature(tuple(map(Argument, flat.inputs, flat.types)), flat.outputs)
        check_script(path)
        script = retry_with_torchvision(path, lambda: _load_script(member, path, target, precision))
        named = {spec.name for spec in inputs} | {*member.inputs.values()}
        return script, TorchSignature(tuple(Argument(name) for name in _forward_arguments(script, named)))


def _load_script(member: Member, path: Path, target: torch.device, precision: torch.dtype) -> Any:
    module = load_script(path, target)
    if getattr(module, "training", False) and not member.dropout and has_switchable_dropout(module):
        logger.warning(
            "member '%s' was saved in training mode, and its dropout is switched off; set the member's "
            "`dropout: true` to keep it on",
            member.name,
        )
    return retarget_trace(cast_weights(module.eval(), precision), target, precision)


def _torch_device(device: Device) -> torch.device:
    if device.kind is not DeviceKind.GPU:
        return torch.device("cpu")
    if not torch.cuda.is_available():
        raise DeviceUnavailableError(
            f"{device.name}: torch {torch.__version__} finds no CUDA device; install a build that fits the driver"
        )
    return torch.device("cuda", 0)  # the process is bound to this one device


def _flatten_output(result: Any, label: str | None = None) -> Iterator[tuple[str | None, torch.Tensor]]:
    """Yield the tensors of an arbitrarily nested result, each with its key or field name."""
    if isinstance(result, torch.Tensor):
        yield label, result
        return
    if isinstance(result, Mapping):
        named: Iterable[tuple[Any, Any]] = result.items()
    elif isinstance(result, tuple | list):
        fields = getattr(result, "_fields", None)
        named = zip(fields, result, strict=True) if fields else ((None, value) for value in result)
    else:  # a scalar or None among the tensors
        return
    for index, (key, value) in enumerate(named):
        yield from _flatten_output(value, key if label is None else f"{label}.{index if key is None else key}")


def _forward_arguments(module: Any, named: Collection[str]) -> list[str]:
    """Return the argument names of a TorchScript module's `forward`, with optional ones only if they are named."""
    arguments = module.forward.schema.arguments[1:]
    while arguments and arguments[-1].has_default_value() and arguments[-1].name not in named:
        arguments.pop()
    return [argument.name for argument in arguments]
