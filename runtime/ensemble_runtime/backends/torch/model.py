"""Members in torch's formats: torch.export (``.pt2``) and TorchScript."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from ensemble_runtime.backends.base import Array, cast_output, match_tensors
from ensemble_runtime.backends.checks import (
    classify_error,
    is_out_of_memory,
    random_rows,
    summarize_error,
    synthetic_inputs,
)
from ensemble_runtime.backends.torch.archive import check_script, retry_with_torchvision
from ensemble_runtime.backends.torch.graph import retarget_trace, script_module, suppress_warnings, with_tf32
from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelFormat, Precision, TensorSpec
from ensemble_runtime.devices.binding import thread_count
from ensemble_runtime.engines.autotune import TuningCache
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError

logger = logging.getLogger(__name__)

_TYPES: Mapping[Datatype, torch.dtype] = {
    datatype: torch.from_numpy(np.empty(0, datatype.numpy)).dtype
    for datatype in Datatype
    if datatype is not Datatype.BYTES
}
_DTYPES = {
    Precision.FP32: torch.float32,
    Precision.FP32_STRICT: torch.float32,
    Precision.FP16: torch.float16,
    Precision.BF16: torch.bfloat16,
}


_CPU = torch.device("cpu")
_MUTATES_INPUTS_KEY = "writes into its inputs"


@dataclass(frozen=True, slots=True)
class Argument:
    """One of a model's own inputs."""

    name: str
    dtype: torch.dtype | None = None
    """As exported; None where the format does not tell."""


@dataclass(frozen=True, slots=True)
class TorchSignature:
    """What is known of a model before it runs."""

    inputs: tuple[Argument, ...]
    outputs: tuple[str | None, ...] | None = None
    """Names of a flat answer's tensors; None where only the answer itself tells them."""


class TorchModel:
    """A torch callable that takes and gives numpy arrays, without a copy on a CPU in FP32."""

    def __init__(
        self,
        compute: Callable[..., Any],
        signature: TorchSignature,
        member: Member,
        inputs: Sequence[TensorSpec],
        outputs: Sequence[TensorSpec],
        device: torch.device,
    ) -> None:
        """Wrap a callable.

        Args:
            compute: Takes the inputs by position; answers tensors, also within tuples, lists and dictionaries.
            signature: What the model calls them.
            member: Its precision, and what it says itself of names.
            inputs: The manifest's inputs.
            outputs: The manifest's outputs.
            device: Where the inputs go.

        Raises:
            ModelInvalidError: The model takes other inputs than the manifest has.
        """
        self._given = compute, signature, member, inputs, outputs, device
        # A ScriptModule's call is its `forward`, behind some microseconds of looking for hooks that it has none of.
        self._compute = compute.forward if isinstance(compute, torch.jit.ScriptModule) else compute
        self._on_arrays: Callable[[Sequence[Array]], list[Array]] | None = getattr(compute, "on_arrays", None)
        self._signature = signature
        self._chosen = member.outputs
        self._inputs = tuple(inputs)
        self._outputs = tuple(outputs)
        self.precision = _DTYPES[member.precision]
        self._device = device
        places = match_tensors("inputs", [argument.name for argument in signature.inputs], inputs, member.inputs)
        self._order = [places.index(i) for i in range(len(places))]
        self._types = [
            self._type_of(argument, inputs[place])
            for argument, place in zip(signature.inputs, self._order, strict=True)
        ]
        self._places: list[int] | None = None
        self._private_inputs = False
        self._inference = torch.inference_mode()
        self._settle()

    def _settle(self) -> None:
        """See whether the inputs can be passed as they are."""
        wanted = [_torch_type(self._inputs[place]) for place in self._order]
        in_order = self._order == sorted(self._order)
        self._as_is = self._device.type == "cpu" and in_order and self._types == wanted

    def _type_of(self, argument: Argument, spec: TensorSpec) -> torch.dtype:
        """What an input is cast to."""
        given = _torch_type(spec)
        if given.is_floating_point and argument.dtype is not None and not argument.dtype.is_floating_point:
            name = str(argument.dtype).removeprefix("torch.")
            raise ModelInvalidError(
                f"input '{argument.name}' takes {name}, the manifest's '{spec.name}' is {spec.datatype}; "
                "change its `datatype`"
            )
        wanted = argument.dtype or given
        return self.precision if wanted.is_floating_point else wanted

    @property
    def device(self) -> torch.device:
        """Where its inputs go."""
        return self._device

    @property
    def places(self) -> Sequence[int]:
        """Which of the tensors that it answers the manifest has, in its order, once it has answered."""
        return (0,) if self._places is None else tuple(self._places)  # see `predict`

    @property
    def way_in(self) -> tuple[tuple[int, ...], tuple[torch.dtype, ...], bool]:
        """How it takes the manifest's inputs: in which order, as which types, and whether it writes into them."""
        return tuple(self._order), tuple(self._types), self._private_inputs

    def example(self) -> tuple[torch.Tensor, ...]:
        """Made-up rows, as its own inputs."""
        rows = synthetic_inputs(self, self._inputs, 2)
        return tuple(map(self._onto_device, self._order, self._types, [rows] * len(self._order)))

    def variable_axes(self) -> list[list[int]]:
        """Of its own inputs, those whose lengths vary: the rows, and what the manifest leaves open."""
        shapes = [self._inputs[place].shape for place in self._order]
        return [[0, *(axis for axis, length in enumerate(shape, 1) if length < 0)] for shape in shapes]

    def computing(self, compute: Callable[..., Any]) -> TorchModel:
        """The same model with another way to compute it."""
        return self._like(TorchModel(compute, *self._given[1:]))

    def beside(self, compute: Callable[..., Any], member: Member, outputs: Sequence[TensorSpec]) -> TorchModel:
        """A model that takes what this one takes, and answers more."""
        _, signature, _, inputs, _, device = self._given
        return self._like(TorchModel(compute, TorchSignature(signature.inputs), member, inputs, outputs, device))

    def _like(self, model: TorchModel) -> TorchModel:
        model._private_inputs = self._private_inputs
        model._types = self._types
        model._settle()
        return model

    def protect_inputs(self, findings: TuningCache) -> None:
        """Compute on copies from now on, if this model writes into its inputs: other members read the same rows."""
        if (known := findings[_MUTATES_INPUTS_KEY]) is not None:
            self._private_inputs = bool(known)
            return
        random = np.random.default_rng(0)
        batch = [random_rows(spec, 3, 5, random) for spec in self._inputs]
        before = [values.copy() for values in batch]
        self.predict(batch)
        self._private_inputs = any(map(_differs, batch, before))
        findings[_MUTATES_INPUTS_KEY] = int(self._private_inputs)

    def find_types(self) -> None:
        """Find out whether whole numbers, e.g. the pixels of an image, have to become fractions for this model."""
        whole = [place for place, dtype in enumerate(self._types) if not dtype.is_floating_point]
        unknown = [place for place in whole if self._signature.inputs[place].dtype is None]
        if not unknown or self._runs():
            return
        as_given = list(self._types)
        small = [place for place in unknown if as_given[place].itemsize == 1]
        for places in (small, unknown):
            self._types = [self.precision if i in places else dtype for i, dtype in enumerate(as_given)]
            self._settle()
            if places and self._runs():
                return
        self._types = as_given
        self._settle()

    def _runs(self) -> bool:
        random = np.random.default_rng(0)
        for rows, length in ((1, 32), (2, 32)):
            try:
                self.predict([random_rows(spec, rows, length, random) for spec in self._inputs])
            except Exception as error:
                if is_out_of_memory(error):
                    raise
            else:
                return True
        return False

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        if self._on_arrays is not None and self._as_is and self._places is not None:
            found = self._on_arrays(inputs)
            return [cast_output(found[place], spec) for place, spec in zip(self._places, self._outputs, strict=True)]
        if self._private_inputs:
            inputs = [values.copy() for values in inputs]
        with self._inference:
            if self._as_is:
                answer = self._compute(*map(torch.from_numpy, inputs))
            else:
                answer = self._compute(*map(self._onto_device, self._order, self._types, [inputs] * len(self._order)))
        if self._as_is and self._on_arrays is None and len(self._outputs) == 1 and isinstance(answer, torch.Tensor):
            return [cast_output(self._onto_host(answer), self._outputs[0])]  # most members: nothing to look up
        return [
            cast_output(self._onto_host(tensor), spec)
            for tensor, spec in zip(self._wanted(answer), self._outputs, strict=True)
        ]

    def tensors(self, *inputs: torch.Tensor) -> list[torch.Tensor]:
        """What it answers to tensors in its own order and types."""
        return self._wanted(self._compute(*inputs))

    def answers_there(self, inputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """What it answers on its device, in its own types, to inputs there that have the manifest's."""
        if self._private_inputs:
            inputs = [tensor.clone() for tensor in inputs]
        given = (inputs[place].to(dtype) for place, dtype in zip(self._order, self._types, strict=True))
        return self._wanted(self._compute(*given))

    def _onto_device(self, place: int, dtype: torch.dtype, inputs: Sequence[Array]) -> torch.Tensor:
        return torch.from_numpy(inputs[place]).to(self._device).to(dtype)  # in one step a core would convert it

    def _onto_host(self, tensor: torch.Tensor) -> Array:
        if tensor.dtype is torch.bfloat16:  # numpy has none
            tensor = tensor.float()
        array: Array = tensor.cpu().numpy()
        return array

    def _wanted(self, answer: Any) -> list[torch.Tensor]:
        """Of the answer's tensors those that the manifest has, in its order."""
        named = list(_flatten_output(answer))
        if not named:
            raise ModelInvalidError(
                f"answers {type(answer).__name__}, expected a tensor, or a tuple, list or dictionary of them"
            )
        if self._places is None:  # the structure of an answer stays
            names = self._signature.outputs
            if names is None or len(names) != len(named):
                names = tuple(name for name, _ in named)
            self._places = match_tensors("outputs", names, self._outputs, self._chosen)
        return [named[place][1] for place in self._places]


def load_torch(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    findings: TuningCache,
) -> TorchModel:
    """Load a torch.export or TorchScript archive; see `loading.load`."""
    if text := next((spec.name for spec in (*inputs, *outputs) if spec.text), None):
        raise ModelInvalidError(
            f"'{text}' is text, and torch has none; use ONNX, or let an ONNX graph that reads it come first: "
            "the member's `prepare`"
        )
    torch.set_num_threads(thread_count(device))
    target = _torch_device(device)
    plain, signature = _load_module(member, path, inputs, target)
    tf32 = member.precision is not Precision.FP32_STRICT
    compute = plain if target.type == "cpu" else with_tf32(plain, tf32=tf32)
    reference = TorchModel(compute, signature, member, inputs, outputs, target)
    reference.find_types()
    with contextlib.suppress(Exception):  # one that cannot be run at all is for the warm-up to report
        reference.protect_inputs(findings)
    # Imported here: those modules are built on this one.
    if target.type != "cpu":
        from ensemble_runtime.engines.channels_last import for_tensor_cores

        return for_tensor_cores(plain, reference, inputs, tf32=tf32) or reference
    from ensemble_runtime.engines.torchscript import faster

    return faster(plain, reference, inputs, device, findings)


def load_as_script(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], target: torch.device = _CPU
) -> torch.jit.ScriptModule:
    """A member's file as TorchScript on a device, before it is optimised.

    Raises:
        Exception: whatever torch raises on what it cannot compile.
    """
    plain, _ = _load_module(member, path, inputs, target)
    return script_module(plain) if isinstance(plain, torch.fx.GraphModule) else plain


def _load_module(
    member: Member, path: Path, inputs: tuple[TensorSpec, ...], target: torch.device
) -> tuple[Any, TorchSignature]:
    precision = _DTYPES[member.precision]
    try:
        if member.model.format is ModelFormat.TORCH_EXPORT:
            from ensemble_runtime.backends.torch.export import load_export  # here: it takes seconds to import

            flat = retry_with_torchvision(path, lambda: load_export(path, target, precision, member.model.allow_pickle))
            return flat.module, TorchSignature(tuple(map(Argument, flat.inputs, flat.types)), flat.outputs)
        check_script(path)
        script = retry_with_torchvision(path, lambda: _load_script(path, target, precision))
        named = {spec.name for spec in inputs} | {*member.inputs.values()}
        return script, TorchSignature(tuple(Argument(name) for name in _forward_arguments(script, named)))
    except ModelInvalidError:
        raise
    except Exception as error:  # torch raises RuntimeError, AssertionError, KeyError and more on damaged archives
        raise classify_error(
            error, f"cannot be loaded by torch {torch.__version__}: {summarize_error(error)}"
        ) from error


def _differs(found: Array, expected: Array) -> bool:
    return not np.array_equal(found, expected)


def _load_script(path: Path, target: torch.device, precision: torch.dtype) -> Any:
    with suppress_warnings():
        module = torch.jit.load(path, map_location=target)
    return retarget_trace(module.eval().to(precision), target, precision)


def _torch_device(device: Device) -> torch.device:
    if device.kind is not DeviceKind.GPU:
        return torch.device("cpu")
    if not torch.cuda.is_available():
        raise DeviceUnavailableError(
            f"{device.name}: torch {torch.__version__} finds no CUDA device; install a build that fits the driver"
        )
    return torch.device("cuda", 0)  # the process is bound to this one device


def _flatten_output(answer: Any, label: str | None = None) -> Iterator[tuple[str | None, torch.Tensor]]:
    """The tensors of an answer of any structure, each with the key or field that it stands under."""
    if isinstance(answer, torch.Tensor):
        yield label, answer
        return
    if isinstance(answer, Mapping):
        named: Iterable[tuple[Any, Any]] = answer.items()
    elif isinstance(answer, tuple | list):
        fields = getattr(answer, "_fields", None)
        named = zip(fields, answer, strict=True) if fields else ((None, value) for value in answer)
    else:  # a number, or nothing, beside the tensors
        return
    for place, (key, value) in enumerate(named):
        yield from _flatten_output(value, key if label is None else f"{label}.{place if key is None else key}")


def _torch_type(spec: TensorSpec) -> torch.dtype:
    return _TYPES[spec.datatype]


def _forward_arguments(module: Any, named: Collection[str]) -> list[str]:
    """What the `forward` of a TorchScript module takes; optional arguments only where they are named."""
    arguments = module.forward.schema.arguments[1:]
    while arguments and arguments[-1].has_default_value() and arguments[-1].name not in named:
        arguments.pop()
    return [argument.name for argument in arguments]
