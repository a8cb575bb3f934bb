"""Loads a member: its backend reads the file, an engine optimizes it, and wrappers add pre- and postprocessing."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Model
from ensemble_runtime.backends.checks import classify_errors
from ensemble_runtime.backends.registry import describe_missing_package, explain_format_mismatch, get_backend
from ensemble_runtime.config import Device, DeviceKind, Member, ModelSource, Predictions, TensorSpec
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.engines.guard import unwrap_engine
from ensemble_runtime.engines.openvino import explain_fp32_fallback
from ensemble_runtime.engines.registry import open_artifacts, optimize_model
from ensemble_runtime.engines.tuning_cache import TuningCache
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.members.detection import Detector
from ensemble_runtime.members.postprocess import add_postprocessing, read_outputs
from ensemble_runtime.members.preprocess import ColumnSelection, load_with_graph, load_with_tokenizer
from ensemble_runtime.members.preprocess_cache import PreprocessCache
from ensemble_runtime.members.validation import ensure_row_independence, limit_length

logger = logging.getLogger(__name__)

__all__ = ["Model", "format_modules", "load_member", "preload_modules"]


def preload_modules(members: Iterable[Member]) -> tuple[str, ...]:
    """Return the modules that a fork server should import so that its children share them when they load members."""
    return format_modules({source.format for member in members for source in member.sources})


def format_modules(formats: Iterable[str]) -> tuple[str, ...]:
    """Return the modules that loading files in these formats imports."""
    modules = [module for name in sorted(formats) for module in format_info(name).preload]
    return tuple(dict.fromkeys([*modules, "numpy.random"]))  # for synthetic inputs


def load_member(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    predictions: Predictions | None = None,
    prepare: Path | None = None,
    shared: PreprocessCache | None = None,
    cache: TuningCache | None = None,
    adapt: Callable[[Model], Model] | None = None,
) -> Model:
    """Load a member onto the device that this process is bound to; call `devices.binding.bind` first.

    Simulated devices load nothing; see `backends.simulated`.

    Args:
        path: The model file, whose digest has been verified.
        outputs: The manifest's outputs; `match_tensors` maps them to the model's.
        device: A GPU or a CPU set.
        predictions: The ensemble's `combination.predictions`; None when only measuring speed.
        prepare: The member's preprocessing file, if it has one.
        shared: The cache of preprocessed rows that this member shares with others.
        cache: Results of earlier loads of this member on this device.
        adapt: Inspects or replaces the model on its engine, before pre- and postprocessing are added.

    Raises:
        ModelInvalidError: The file cannot be parsed, needs pickle without `allowPickle`, or does not fit the manifest.
        OutOfMemoryError: The model does not fit on the device.
        DeviceUnavailableError: The device is unavailable.
    """
    cache = TuningCache() if cache is None else cache
    np.random.seed()  # forked workers would otherwise share the state of numpy's global generator
    selection, detector = ColumnSelection(member, inputs), Detector.find(member, outputs)
    is_batched = detector is None or detector.is_batched
    read = read_outputs(outputs) if detector is None else detector.model_outputs
    derived = {spec.name for spec in outputs if spec.is_derived}
    member = member.model_copy(update={"outputs": {k: v for k, v in member.outputs.items() if k not in derived}})
    load_file = partial(_load_file, cache=cache, optimize=member.model if is_batched else None, adapt=adapt)
    try:
        preprocessed = None
        if member.prepare is None:
            model = load_file(member, path, selection.specs, read, device)
        else:
            assert prepare is not None, "fetched with the model"
            load = load_with_tokenizer if format_info(member.prepare.format).is_tokenizer else load_with_graph
            model = preprocessed = load(member, (path, prepare), selection.specs, read, device, load_file)
        model = selection.wrap(model)
        is_pinned = member.prepare is None or member.prepare.sha256 is not None
        artifacts = open_artifacts(member, path, (*inputs, *read), device) if is_pinned else None
        model = ensure_row_independence(member, model, inputs, device, cache, artifacts) if is_batched else model
        can_share = is_batched and not member.rows_interact
        if preprocessed is model and preprocessed is not None and shared is not None and can_share:
            preprocessed.use_cache(shared)
        model = model if detector is None else detector.wrap(model)
        model = limit_length(member.name, model, inputs) if predictions else model
        return add_postprocessing(predictions, member, model, inputs, outputs)
    except (ModelInvalidError, OutOfMemoryError, DeviceUnavailableError) as error:
        raise type(error)(f"member '{member.name}': {error}") from error
    except ImportError as error:
        message = describe_missing_package(member.model.format, error)
        raise ModelInvalidError(f"member '{member.name}': `model.format` {message}") from error


def _load_file(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    *,
    cache: TuningCache,
    optimize: ModelSource | None,
    adapt: Callable[[Model], Model] | None,
) -> Model:
    """Load the reference model through its backend, and return it on the fastest engine if it is `optimize`.

    A preprocessing graph is not optimized, because a cell records only one engine.
    """
    name = member.model.format
    backend = get_backend(name)
    with classify_errors(f"cannot be loaded as {name}", EnsembleError, ImportError):  # a plug-in may raise anything
        try:
            reference = backend.load(member, path, inputs, outputs, device)
        except ModelInvalidError as error:
            raise ModelInvalidError(explain_format_mismatch(path, name) or str(error)) from error
    model = reference
    if member.model == optimize:
        model = optimize_model(reference, member, path, inputs, outputs, device, cache)
        model = model if adapt is None else adapt(model)
    if getattr(unwrap_engine(model), "ignores_precision", False):
        reason = "a GPU converts only to FP16, and only if the result passes verification and is not slower"
        if device.kind is not DeviceKind.GPU:
            reason = explain_fp32_fallback(member.precision)
        logger.warning("member '%s' computes in FP32 and not in %s: %s", member.name, member.precision.value, reason)
    return model
