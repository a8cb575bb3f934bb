"""Loads a member's model file onto this process's device."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ensemble_runtime.backends.base import Model
from ensemble_runtime.config import Device, Member, ModelFormat, Predictions, TensorSpec
from ensemble_runtime.engines.autotune import TuningCache
from ensemble_runtime.errors import DeviceUnavailableError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.members.postprocess import convert_predictions, reorder_classes
from ensemble_runtime.members.preprocess_cache import PreprocessCache
from ensemble_runtime.members.validation import ensure_row_independence, limit_length
from ensemble_runtime.util.optional_dependencies import install_hint

if TYPE_CHECKING:
    from ensemble_runtime.members.preprocess import PreprocessedModel

__all__ = ["Model", "format_modules", "load_member", "preload_modules"]

_TORCH = (
    "ensemble_runtime.backends.torch.model",
    "ensemble_runtime.engines.torch_onnx",
    # What torch imports with its first export to ONNX.
    "onnx",
    "torch.onnx._internal.torchscript_exporter.utils",
    "torch.onnx._internal.torchscript_exporter.symbolic_opset17",
)
_LIBRARIES = {
    ModelFormat.ONNX: ("ensemble_runtime.backends.onnx.model",),
    ModelFormat.TOKENIZER: ("ensemble_runtime.members.preprocess",),
    ModelFormat.TORCH_SCRIPT: _TORCH,
    # The last is what torch.export.load imports on its first call.
    ModelFormat.TORCH_EXPORT: (*_TORCH, "ensemble_runtime.backends.torch.export", "torch.export._trace"),
}


def preload_modules(members: Iterable[Member]) -> tuple[str, ...]:
    """Modules to import ahead, in a process that forks others: those that loading these members would import."""
    return format_modules({source.format for member in members for source in member.sources})


def format_modules(formats: Iterable[ModelFormat]) -> tuple[str, ...]:
    """The same of members in these formats."""
    needed = [module for model_format in sorted(formats) for module in _LIBRARIES[model_format]]
    return tuple(dict.fromkeys([*needed, "numpy.random"]))  # the last for made-up rows


def load_member(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    predictions: Predictions | None = None,
    prepare: Path | None = None,
    shared: PreprocessCache | None = None,
    findings: TuningCache | None = None,
) -> Model:
    """Load a model onto the device that this process is bound to (`devices.binding.bind` comes first).

    Simulated devices load nothing: see `members.simulated_model`.

    Args:
        member: Its format and precision, and whether it may be unpickled.
        path: The file, its digest already checked.
        inputs: The manifest's inputs.
        outputs: The manifest's outputs; see `matching` for which of the model's they are.
        device: A GPU or a CPU core set.
        predictions: What the ensemble combines; None where only the member's speed counts.
        prepare: The file of the member's `prepare`, where it has one.
        shared: Where members share the rows that the graph has prepared.
        findings: What loading the member has shown before, on this device.

    Raises:
        ModelInvalidError: cannot be parsed, needs pickle without leave, or has not the manifest's inputs and outputs.
        OutOfMemoryError: has no room on the device.
        DeviceUnavailableError: the device cannot be used now.
    """
    findings = findings or TuningCache()
    try:
        prepared = None
        if member.prepare is None:
            loaded = _load_file(member, path, inputs, outputs, device, findings=findings)
        else:
            assert prepare is not None, "fetched with the model"
            loaded = prepared = _behind(member.prepare.format)(
                member, (path, prepare), inputs, outputs, device, partial(_load_file, findings=findings)
            )
        model = ensure_row_independence(member, loaded, inputs, device, findings)
        if prepared is model and prepared is not None and shared is not None and not member.rows_interact:
            prepared.share(shared)
        model = limit_length(member.name, model, inputs) if predictions else model
        return add_postprocessing(predictions, member, model, inputs, outputs)
    except (ModelInvalidError, OutOfMemoryError, DeviceUnavailableError) as error:
        raise type(error)(f"member '{member.name}': {error}") from error
    except ImportError as error:
        raise ModelInvalidError(
            f"member '{member.name}': `model.format` {member.model.format} needs a package: {install_hint(error) or error}"
        ) from error


def _behind(prepare: ModelFormat) -> Callable[..., PreprocessedModel]:
    """What loads a model behind a file that prepares its inputs; imported here, since most members do without."""
    if prepare is ModelFormat.TOKENIZER:
        from ensemble_runtime.members.preprocess import load_with_tokenizer

        return load_with_tokenizer
    from ensemble_runtime.members.preprocess import load_with_graph

    return load_with_graph


def add_postprocessing(
    predictions: Predictions | None,
    member: Member,
    model: Model,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
) -> Model:
    """The model, such that its answers are the predictions that the ensemble combines, in the order of its classes."""
    model = convert_predictions(predictions, member, model, inputs, outputs) if predictions else model
    return reorder_classes(outputs, member, model, predictions)


def _load_file(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    *,
    findings: TuningCache,
) -> Model:
    # Imported here, so that a runtime whose members are all ONNX never imports torch, and the other way round.
    try:
        match member.model.format:
            case ModelFormat.ONNX:
                from ensemble_runtime.backends.onnx.model import OnnxModel

                model = OnnxModel(member, path, inputs, outputs, device, any_batch=False)
                if model.fixed_batch is None:
                    return model
                from ensemble_runtime.backends.onnx.model import with_dynamic_batch

                return with_dynamic_batch(model, (member, path, inputs, outputs, device))
            case ModelFormat.TORCH_EXPORT | ModelFormat.TORCH_SCRIPT:
                from ensemble_runtime.backends.torch.model import load_torch

                return load_torch(member, path, inputs, outputs, device, findings)
            case ModelFormat.TOKENIZER:
                raise ModelInvalidError("a tokenizer predicts nothing; it belongs into a member's `prepare`")
    except ModelInvalidError as error:
        from ensemble_runtime.backends.registry import explain_format_mismatch

        raise ModelInvalidError(explain_format_mismatch(path, member.model.format) or str(error)) from error
