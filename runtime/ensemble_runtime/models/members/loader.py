"""Loads a member: its backend reads the file, an engine optimizes it, and wrappers add pre- and postprocessing."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from typing import TypeVar

import numpy as np

from ensemble_runtime.config import (
    Datatype,
    Device,
    DeviceKind,
    Engines,
    Member,
    ModelFormat,
    ModelSource,
    Precision,
    Predictions,
    TensorSpec,
)
from ensemble_runtime.config.formats import format_info, list_format_modules
from ensemble_runtime.data.storage.artifacts import ArtifactCache
from ensemble_runtime.data.storage.external_data import total_model_bytes
from ensemble_runtime.data.versions.files import read_model_versions
from ensemble_runtime.data.versions.installed import explain_load_error
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError, ModelInvalidError, OutOfMemoryError
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Model, default_cpu_device
from ensemble_runtime.models.backends.checks import classify_errors, summarize_error
from ensemble_runtime.models.backends.registry import (
    describe_missing_package,
    enforce_pickle_policy,
    explain_format_mismatch,
    get_backend,
)
from ensemble_runtime.models.devices.resources import available_memory
from ensemble_runtime.models.engines.base import LARGE_MODEL_BYTES, ModelTarget
from ensemble_runtime.models.engines.guard import pad_batches, unwrap_engine
from ensemble_runtime.models.engines.openvino import explain_fp32_fallback
from ensemble_runtime.models.engines.registry import open_artifacts, optimize_model
from ensemble_runtime.models.engines.tuning_cache import TuningCache
from ensemble_runtime.models.members.detection import Detector
from ensemble_runtime.models.members.padding import PaddingCropper
from ensemble_runtime.models.members.postprocess import ZeroFilledOutputs, add_postprocessing, read_outputs
from ensemble_runtime.models.members.preprocess import (
    ColumnSelection,
    LoadFile,
    PreprocessedModel,
    Specs,
    TextModel,
    load_with_graph,
    load_with_tokenizer,
)
from ensemble_runtime.models.members.preprocess_cache import PreprocessCache
from ensemble_runtime.models.members.validation import (
    LengthLimitedModel,
    copy_row_independence,
    ensure_row_independence,
    find_max_length,
    limit_length,
    limit_specs,
)

logger = logging.getLogger(__name__)

__all__ = ["Model", "format_modules", "load_cpu_reference", "load_member", "preload_modules"]

_MAX_LENGTH_KEY = "max length"
"""Tuning cache key of the length that a GPU member accepts on a CPU."""
_BOOSTER_FORMATS = {ModelFormat.LIGHTGBM, ModelFormat.XGBOOST}
_CPU_MEMORY_FACTOR = 2
"""Loading a model on a CPU needs about this multiple of its file's size."""


Files = tuple[Path, Path | None]
"""A member's model file, and its preprocessing file if it has one."""
_Result = TypeVar("_Result")


def preload_modules(members: Iterable[Member]) -> tuple[str, ...]:
    """Return the modules that a fork server should import so that its children share them when they load members."""
    sources = [source for member in members for source in member.sources]
    formats = {source.format for source in sources}
    formats_without_pickle = {source.format for source in sources if not source.allow_pickle}
    return format_modules(formats, pickled=formats - formats_without_pickle)


def format_modules(formats: Iterable[str], pickled: Collection[str] = ()) -> tuple[str, ...]:
    """Return the modules that loading files in these formats imports. All files in a `pickled` format are pickles."""
    modules: list[str] = []
    for name in sorted(formats):
        modules += list_format_modules(name, is_pickled=name in pickled)
    return tuple(dict.fromkeys([*modules, "numpy.random"]))  # for synthetic inputs


def list_needless_modules(members: Iterable[Member]) -> tuple[str, ...]:
    """Return the optional dependencies that a process may hide from the libraries, if it loads only these members.

    LightGBM and XGBoost spend most of their import on scikit-learn, which a booster in their own format does not use.
    """
    formats = {source.format for member in members for source in member.sources}
    has_boosters = bool(formats & _BOOSTER_FORMATS)
    return ("sklearn",) if has_boosters and formats <= {*_BOOSTER_FORMATS, ModelFormat.ONNX} else ()


def is_slow_to_warm_up(member: Member, path: Path, device: Device) -> bool:
    """Return whether a member is a large ONNX model on a CPU, which no JIT compiler makes faster on a second call."""
    is_onnx_on_cpu = member.model.format == ModelFormat.ONNX and device.kind is DeviceKind.CPU
    return is_onnx_on_cpu and total_model_bytes(path) >= LARGE_MODEL_BYTES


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
    *,
    probes: bool = True,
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
        probes: False skips the checks of its maximum length and of its kinds of outputs, which run the model.

    Raises:
        ModelInvalidError: The file cannot be parsed, needs pickle without `allowPickle`, or does not fit the manifest.
        OutOfMemoryError: The model does not fit on the device.
        DeviceUnavailableError: The device is unavailable.
    """
    cache = TuningCache() if cache is None else cache
    np.random.seed()  # forked processes would otherwise share the state of numpy's global generator
    all_outputs, outputs = outputs, member.select_outputs(outputs)
    selection, detector = ColumnSelection(member, inputs), Detector.find(member, outputs)
    is_batched = detector is None or detector.is_batched
    cropper = PaddingCropper.find(member, inputs, outputs)
    read = _list_model_outputs(outputs, detector, cropper)
    derived = {spec.name for spec in outputs if spec.is_derived}
    member = member.model_copy(update={"outputs": {k: v for k, v in member.outputs.items() if k not in derived}})
    load_file = partial(_load_file, cache=cache, optimize=member.model if is_batched else None, adapt=adapt)
    try:
        files = (path, prepare)
        longest = _find_length_for_gpu(member, files, selection.specs, read, device, cache)
        model = _load_chain(member, files, limit_specs(selection.specs, longest), read, device, load_file)
        preprocessed = model if isinstance(model, PreprocessedModel) else None
        model = selection.wrap(_limit_rows(model, selection.specs, longest))
        is_pinned = member.prepare is None or member.prepare.sha256 is not None
        artifacts = open_artifacts(member, path, (*inputs, *read), device) if is_pinned else None
        model = ensure_row_independence(member, model, inputs, device, cache, artifacts) if is_batched else model
        can_share = is_batched and not member.rows_interact
        if preprocessed is model and preprocessed is not None and shared is not None and can_share:
            preprocessed.use_cache(shared)
        model = _decode_outputs(model, detector, cropper)
        model = _limit_length(member, model, inputs, predictions) if probes else model
        probe_cache = _select_probe_cache(member, path, device, artifacts)
        model = add_postprocessing(predictions, member, model, inputs, outputs, probe_cache, probes=probes)
        return _fill_other_outputs(model, outputs, all_outputs)
    except (ModelInvalidError, OutOfMemoryError, DeviceUnavailableError) as error:
        raise type(error)(f"member '{member.name}': {_describe_load_error(error, member, path)}") from error
    except ImportError as error:
        message = describe_missing_package(member.model.format, error)
        raise ModelInvalidError(f"member '{member.name}': `model.format` {message}") from error


def _fill_other_outputs(model: Model, outputs: Specs, all_outputs: Specs) -> Model:
    return model if outputs == all_outputs else ZeroFilledOutputs(model, outputs, all_outputs)


def _limit_length(member: Member, model: Model, inputs: Specs, predictions: Predictions | None) -> Model:
    """Reject rows that are too long for the model, unless it is loaded only for measuring speed."""
    return limit_length(member.name, model, inputs) if predictions else model


def _describe_load_error(error: EnsembleError, member: Member, path: Path) -> str:
    if not isinstance(error, ModelInvalidError):
        return str(error)
    return explain_load_error(str(error), read_model_versions(member.model.trained_with, path))


def _select_probe_cache(
    member: Member, path: Path, device: Device, artifacts: ArtifactCache | None
) -> ArtifactCache | None:
    """Return the cache for the results of the output probe, if repeating the probe would delay a start."""
    return artifacts if is_slow_to_warm_up(member, path, device) else None


def _list_model_outputs(outputs: Specs, detector: Detector | None, cropper: PaddingCropper | None) -> Specs:
    """Return the tensors that are read from the model, before boxes are decoded and masks are cropped."""
    read = read_outputs(outputs) if detector is None else detector.model_outputs
    return read if cropper is None else cropper.allow_any_size(read)


def _decode_outputs(model: Model, detector: Detector | None, cropper: PaddingCropper | None) -> Model:
    """Wrap a model that returns the tensors of `_list_model_outputs`."""
    decoding = model if detector is None else detector.wrap(model)
    return decoding if cropper is None else cropper.wrap(decoding)


def load_cpu_reference(
    member: Member, files: Files, inputs: Specs, outputs: Specs, predictions: Predictions, probed: TuningCache
) -> Model:
    """Load a member as `load_member` does, but on a CPU, without engines, and in FP32 if its file allows that.

    It has passed its probes on another device, whose cache is `probed`. Repeating them on a CPU could take minutes.

    Raises:
        EnsembleError: It cannot run on a CPU, or there is too little memory.
    """
    path, prepare = files

    def load(reference: Member, device: Device) -> Model:
        cache = copy_row_independence(probed)
        return load_member(reference, path, inputs, outputs, device, predictions, prepare, cache=cache, probes=False)

    return _load_on_cpu(member, path, load)


def load_bare_reference(member: Member, files: Files, inputs: Specs, outputs: Specs) -> ModelTarget:
    """Load the reference model of a member's file on a CPU, with the tensors between its pre- and postprocessing.

    Raises:
        EnsembleError: It cannot run on a CPU, or there is too little memory.
    """
    read = read_outputs(member.select_outputs(outputs))
    read_names = {spec.name for spec in read}
    member = member.model_copy(update={"outputs": {k: v for k, v in member.outputs.items() if k in read_names}})
    targets = []

    def load_file(loaded: Member, path: Path, inputs: Specs, outputs: Specs, device: Device) -> Model:
        model = _load_file(loaded, path, inputs, outputs, device, cache=TuningCache(), optimize=None, adapt=None)
        artifacts = open_artifacts(loaded, path, (*inputs, *outputs), device)
        targets.append(ModelTarget(loaded, model, path, inputs, outputs, device, artifacts=artifacts))
        return model

    selected = ColumnSelection(member, inputs).specs
    _load_on_cpu(member, files[0], lambda reference, cpu: _load_chain(reference, files, selected, read, cpu, load_file))
    return targets[-1]  # a preprocessing graph is loaded first


def _load_on_cpu(member: Member, path: Path, load: Callable[[Member, Device], _Result]) -> _Result:
    """Call `load` with the settings of a member's reference model, and a CPU device."""
    needed = _CPU_MEMORY_FACTOR * total_model_bytes(path)
    if needed > available_memory():  # the kernel would kill the process
        raise OutOfMemoryError(f"it needs about {needed >> 20} MiB of host memory")
    settings = {"engines": Engines(disable=("*",)), "partition": None, "calibration": None}
    reference = member.model_copy(update=settings)
    try:
        return load(reference.model_copy(update={"precision": Precision.FP32}), default_cpu_device())
    except ModelInvalidError:
        if member.precision is not Precision.FP16:
            raise
    return load(reference, default_cpu_device())  # the file itself may be in FP16


def _load_chain(member: Member, files: Files, inputs: Specs, outputs: Specs, device: Device, load: LoadFile) -> Model:
    """Load a member's model, behind its preprocessing step if it has one."""
    path, prepare = files
    if member.prepare is None:
        return load(member, path, inputs, outputs, device)
    assert prepare is not None, "fetched with the model"
    load_both = load_with_tokenizer if _has_tokenizer(member) else load_with_graph
    return load_both(member, (path, prepare), inputs, outputs, device, load)


def _has_tokenizer(member: Member) -> bool:
    return member.prepare is not None and format_info(member.prepare.format).is_tokenizer


def _find_length_for_gpu(
    member: Member, files: Files, inputs: Specs, outputs: Specs, device: Device, cache: TuningCache
) -> int | None:
    """Return the most tokens that a GPU member accepts in a row; None for other devices, and for other inputs.

    The limit is probed on a CPU. Beyond a table of positions, a GPU returns zeros in ONNX Runtime, and loses its CUDA
    context in torch.
    """
    has_token_ids = any(not spec.fixed and spec.datatype in (Datatype.INT32, Datatype.INT64) for spec in inputs)
    if device.kind is not DeviceKind.GPU or not (has_token_ids or _has_tokenizer(member)):
        return None
    known = cache[_MAX_LENGTH_KEY]
    if isinstance(known, int):
        return known
    load_file = partial(_load_file, cache=TuningCache(), optimize=None, adapt=None)

    def probe(reference: Member, cpu: Device) -> int | None:
        model = _load_chain(reference, files, inputs, outputs, cpu, load_file)
        return model.given[0].max_length if isinstance(model, TextModel) else find_max_length(model, inputs)

    try:
        longest = _load_on_cpu(member, files[0], probe)
    except Exception as error:  # some models run only on a GPU
        logger.warning(
            "member '%s': its maximum length cannot be found on a CPU, so check `maxLength`: %s",
            *(member.name, summarize_error(error)),
        )
        return None
    if longest is not None:
        cache[_MAX_LENGTH_KEY] = longest
    return longest


def _limit_rows(model: Model, inputs: Specs, longest: int | None) -> Model:
    """Reject longer rows with an error, as the model itself does on a CPU."""
    if longest is None or isinstance(model, TextModel):
        return model
    allows_longer = any(not spec.fixed and spec.max_length > longest for spec in inputs)
    return LengthLimitedModel(model, inputs, longest) if allows_longer else model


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
        enforce_pickle_policy(path, name, member.model.allow_pickle)
        try:
            reference = backend.load(member, path, inputs, outputs, device)
        except ModelInvalidError as error:
            raise ModelInvalidError(explain_format_mismatch(path, name) or str(error)) from error
    model = reference
    if member.model == optimize:
        model = optimize_model(reference, member, path, inputs, outputs, device, cache)
        model = model if adapt is None else adapt(model)
    elif read_attributes(model).plans_kernels and all(spec.fixed for spec in inputs):
        model = pad_batches(model, cache)
    if read_attributes(unwrap_engine(model)).ignores_precision:
        reason = "a GPU converts only to FP16, and only if the result passes verification and is not slower"
        if device.kind is not DeviceKind.GPU:
            reason = explain_fp32_fallback(member.precision)
        logger.warning("member '%s' computes in FP32 and not in %s: %s", member.name, member.precision.value, reason)
    return model
