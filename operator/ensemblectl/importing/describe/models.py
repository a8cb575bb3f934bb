"""Describes model files for `ensemblectl init`: digest, signature and behavior on synthetic inputs.

Running a model reveals what its signature may omit: the outputs, which sizes vary with the input, the maximum input
length, and whether outputs are probabilities.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks.distributions import get_sum_tolerance, list_distribution_axes
from ensemble_runtime.config import ModelSource
from ensemble_runtime.config.base import Datatype, ModelFormat
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import (
    DescribedModel,
    DescriptionRequest,
    ModelEvidence,
    ResolvedModel,
    SampleOutput,
    Signature,
    TensorSignature,
    TrialRun,
)
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.data.tables.synthetic import synthetic_texts
from ensemble_runtime.data.versions.files import read_file_versions
from ensemble_runtime.data.versions.installed import explain_load_error
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.base import Array, Inspection, UncheckedModel, make_trusted_source
from ensemble_runtime.models.backends.checks import classify_errors, make_plausible, summarize_error
from ensemble_runtime.models.backends.registry import (
    architecture_hash,
    configure_backend,
    detect_format,
    read_signature,
)
from ensemble_runtime.util.registry import PluginError
from ensemblectl.importing.describe.metadata import read_metadata, with_audio_length, with_classes
from ensemblectl.importing.describe.sample_rows import keep_first_rows, make_rows, with_sample_rows
from ensemblectl.importing.describe.sibling_files import SiblingFiles
from ensemblectl.importing.describe.tokenizer_files import find_tokenizer

logger = logging.getLogger(__name__)

_PROBE_LENGTHS = (1024, 512, 256, 128, 64, 32, 16, 8)
"""Lengths to try for a variable dimension, longest first."""
_LONG_PROBE_LENGTH = 32_768
"""The length to try if a model rejects all those, as one with a wide receptive field does."""
_LENGTH_HEADROOM = 4
"""Later rows may be this many times as long as the longest of `--data`."""
_MAX_MULTI_AXIS_LENGTH = 256
"""The limit for rows with several variable dimensions, such as images, which would otherwise take minutes."""
_PROBE_ROWS = (3, 2)
_EXAMPLE_ROWS = 3
_SMALL_ROWS, _MAX_SMALL_ROW = 61, 1024
"""Small inputs get more rows, because three logits may lie between 0 and 1 by chance."""


def describe_models(request: DescriptionRequest, cache: Path) -> Iterator[object]:
    """Yield the description of each file, without the fields that are unknown."""
    for described in describe(request, cache):
        yield described.model_dump(mode="json", by_alias=True, exclude_none=True)


def describe(request: DescriptionRequest, cache: Path) -> Iterator[DescribedModel]:
    """Describe files in order; an invalid file yields a record with the error.

    Input shapes that a file lacks (a scripted torch model has only names) come from the request or the other files.
    """
    paths = [_local_path(file, request, cache) for file in request.files]
    found = [_try_read_signature(path, request) for path in paths]
    known = [signature for signature in found if isinstance(signature, Signature)]
    for file, path, signature in zip(request.files, paths, found, strict=True):
        if not isinstance(signature, Signature):
            yield _reject_file(file, path, signature, request)
            continue
        if format_info(signature.format).runs_code and not request.allow_code:
            yield DescribedModel(file=file, refused="inspecting it runs its code; if you trust it, pass --allow-code")
            continue
        try:
            yield _describe_file(file, path, signature, known, request, cache)
        except PluginError as error:  # a rejected file in a folder would only be skipped
            raise PluginError(f"{path.name}: {error}") from error
        except EnsembleError as error:
            yield _reject_file(file, path, str(error), request)


def _make_inspection(request: DescriptionRequest) -> Inspection:
    return Inspection(request.allow_pickle, request.table)


def _reject_file(file: str, path: Path, error: str, request: DescriptionRequest) -> DescribedModel:
    pins = read_file_versions(path, request.resolved.get(file, ResolvedModel()).trained_with)
    return DescribedModel(file=file, refused=explain_load_error(error, pins))


def _describe_file(
    file: str, path: Path, signature: Signature, known: Sequence[Signature], request: DescriptionRequest, cache: Path
) -> DescribedModel:
    inspection = _make_inspection(request)
    digest = request.digests.get(file)
    if digest is None:
        digest = fetch(make_trusted_source(path, signature, inspection), cache).sha256
    resolved = request.resolved.get(file, ResolvedModel())
    declared = signature.model_copy(update={"inputs": resolved.inputs})
    complete = _complete_signature(signature, [declared, *known], request)
    siblings = SiblingFiles(file if file in request.digests else path.as_uri(), cache)
    evidence = _read_evidence(path, signature.format, inspection)
    metadata = read_metadata(siblings, resolved.metadata | evidence.metadata | _name_features(signature))
    if metadata.fit_signature is not None and not request.shapes:
        complete = metadata.fit_signature(complete)
    complete, observed = _run_model(path, complete, request)
    observed = with_audio_length(observed, complete, metadata.sampling_rate)
    observed = _with_operators(observed, evidence)
    if any(x.datatype is Datatype.FP64 for x in observed.outputs):
        complete = _with_float64_inputs(complete, signature)
    pins = read_file_versions(path, (*resolved.trained_with, *signature.trained_with))
    wanted = request.tokenizers or any(x.name == "input_ids" for x in complete.inputs)
    return DescribedModel(
        file=file,
        sha256=digest,
        architecture=architecture_hash(path, signature.format, inspection),
        signature=complete.model_copy(update={"trained_with": pins}),
        sample=with_classes(observed, metadata.classes),
        images=metadata.images,
        images_error=metadata.images_error,
        ultralytics=metadata.ultralytics,
        tokenizer=find_tokenizer(siblings, is_required=request.tokenizers) if wanted else None,
        pairs=metadata.pairs,
        task=metadata.task,
        classes=metadata.classes,
        columns=metadata.columns,
        unread=siblings.unread,
    )


def _name_features(signature: Signature) -> dict[str, str]:
    """Return the metadata entry with the names of a table's columns."""
    names = [feature.name for tensor in signature.inputs for feature in tensor.features]
    return {"feature_names": json.dumps(names, ensure_ascii=False)} if names else {}


def _run_model(path: Path, signature: Signature, request: DescriptionRequest) -> tuple[Signature, TrialRun]:
    """Run a model on synthetic inputs. The user's code gets the user's rows, of which some become its examples."""
    inspection = _make_inspection(request)
    table = request.table
    if signature.inputs and signature.inputs[0].takes_any_columns and not table:
        raise ModelInvalidError("takes a DataFrame with any columns; pass --data SAMPLE.csv to name them")
    if not table or not format_info(signature.format).runs_code:
        sample = sample_model(path, signature, inspection, _find_longest_row(signature, request))
        return _probe_infinity(path, signature, inspection), sample
    run = _open_model(path, signature, inspection)
    signature = with_sample_rows(run, signature, table)
    return keep_first_rows(signature, _EXAMPLE_ROWS), _probe(run, signature.inputs)


def _find_row_shape(
    signature: Signature, tensor: TensorSignature, request: DescriptionRequest
) -> tuple[int, ...] | None:
    """Return the shape of the largest row that `--data` has for an input. A single array needs no name."""
    if len(signature.inputs) == len(request.row_shapes) == 1:
        return next(iter(request.row_shapes.values()))
    return request.row_shapes.get(tensor.name or "")


def _find_longest_row(signature: Signature, request: DescriptionRequest) -> int:
    """Return the largest size that `--data` has on a variable axis, or 0."""
    lengths = [0]
    for tensor in signature.inputs:
        sizes = zip(_find_row_shape(signature, tensor, request) or (), (tensor.shape or ())[1:], strict=False)
        lengths += [size for size, declared in sizes if declared == -1]
    return max(lengths)


def _probe_infinity(path: Path, signature: Signature, inspection: Inspection) -> Signature:
    """If `--data` has infinite values, try them on a graph that takes a matrix. It may hold trees."""
    if len(signature.inputs) != 1 or not any(column.has_infinity for column in inspection.table):
        return signature
    (tensor,) = signature.inputs
    is_matrix = len(tensor.shape or ()) == 2 and tensor.datatype is not None and tensor.datatype.fractions
    if tensor.features or not is_matrix:
        return signature
    is_accepted = _accepts_infinity(_open_model(path, signature, inspection), tensor)
    return signature.model_copy(update={"inputs": (tensor.model_copy(update={"accepts_infinity": is_accepted}),)})


def _accepts_infinity(run: UncheckedModel, tensor: TensorSignature) -> bool:
    try:
        results = [run([make_rows(tensor, [cell], tensor.fixed_batch or 1)]) for cell in ("inf", "-inf")]
    except Exception:  # model libraries raise arbitrary exceptions
        return False
    arrays = [_as_array(values) for outputs in results for _, values in outputs]
    return all(np.isfinite(values).all() for values in arrays if values is not None and values.dtype.kind == "f")


def _open_model(path: Path, signature: Signature, inspection: Inspection) -> UncheckedModel:
    with classify_errors("cannot be loaded", ModelInvalidError):
        return configure_backend(signature.format, inspection).open_unchecked(path, signature)


def _read_evidence(path: Path, model_format: str, inspection: Inspection) -> ModelEvidence:
    """Return a file's evidence; without it, `init` decides by the sample outputs."""
    try:
        return configure_backend(model_format, inspection).read_evidence(path)
    except Exception as error:  # model libraries raise arbitrary exceptions
        logger.warning("%s: cannot inspect the graph: %s", path.name, summarize_error(error))
        return ModelEvidence()


def _with_operators(sample: TrialRun, evidence: ModelEvidence) -> TrialRun:
    if len(evidence.operators) != len(sample.outputs):
        return sample
    outputs = (x.model_copy(update={"operator": op}) for x, op in zip(sample.outputs, evidence.operators, strict=True))
    return sample.model_copy(update={"outputs": tuple(outputs)})


def _with_float64_inputs(complete: Signature, declared: Signature) -> Signature:
    """Widen the FP32 inputs whose datatype the file does not declare."""
    inputs = (
        x.model_copy(update={"datatype": Datatype.FP64}) if own.datatype is None and x.datatype is Datatype.FP32 else x
        for x, own in zip(complete.inputs, declared.inputs, strict=True)
    )
    return complete.model_copy(update={"inputs": tuple(inputs)})


def _local_path(file: str, request: DescriptionRequest, cache: Path) -> Path:
    if file not in request.digests:
        return Path(file).absolute()
    return fetch(ModelSource(uri=file, format=ModelFormat.ONNX, sha256=request.digests[file]), cache).path


def _try_read_signature(path: Path, request: DescriptionRequest) -> Signature | str:
    """Return a file's signature, or the error message if it is not a model."""
    try:
        return read_signature(path, detect_format(path), inspection=_make_inspection(request))
    except ModelInvalidError as error:
        return str(error)


def _complete_signature(signature: Signature, others: Sequence[Signature], request: DescriptionRequest) -> Signature:
    """Fill in the shape and datatype of every input.

    Raises:
        ModelInvalidError: A shape is unknown, or an input has a type that a manifest cannot express.
    """
    inputs = []
    for index, tensor in enumerate(signature.inputs):
        if tensor.kind is not None:
            raise ModelInvalidError(f"input '{tensor.name}' is {tensor.kind}; expected numbers")
        stated = request.shapes.get(tensor.name or "")
        if stated is None and tensor.shape is None:
            stated = _find_row_shape(signature, tensor, request)
        if stated is not None:
            datatype = tensor.datatype or Datatype.FP32
            inputs.append(tensor.model_copy(update={"shape": (-1, *stated), "datatype": datatype}))
        elif tensor.shape is None or tensor.datatype is None:
            inputs.append(_infer_from_others(tensor, index, len(signature.inputs), others))
        else:
            inputs.append(tensor)
    return signature.model_copy(update={"inputs": tuple(inputs)})


def _infer_from_others(tensor: TensorSignature, index: int, count: int, others: Sequence[Signature]) -> TensorSignature:
    """Copy shape and datatype from another file's input with the same name, or else the same position."""
    complete = []
    for other in others:
        if all(x.shape is not None and x.datatype for x in other.inputs):
            complete.append(other.inputs)
    candidates = [x for inputs in complete for x in inputs if x.name == tensor.name]
    candidates += [inputs[index] for inputs in complete if len(inputs) == count]
    if not candidates:
        raise ModelInvalidError(
            f"the file does not record the shape of input '{tensor.name}'; give it without the batch axis, "
            f"as in --shape {tensor.name}=N,N, or pass --data ROWS.npy; if the input is not a tensor, serve the model "
            "as a Python member"
        )
    source = candidates[0]
    return tensor.model_copy(update={"shape": (-1, *(source.shape or ())[1:]), "datatype": source.datatype})


def sample_model(path: Path, signature: Signature, inspection: Inspection, real_length: int) -> TrialRun:
    """Run a model on synthetic inputs.

    Args:
        signature: Its signature, with a shape and a datatype for every input.
        real_length: The largest size of a variable axis in the user's rows, or 0.

    Raises:
        ModelInvalidError: The model cannot be loaded, or rejects all inputs that were tried.
        OutOfMemoryError: The model does not fit in memory.
    """
    run = _open_model(path, signature, inspection)
    named = {tensor.name: tensor.classes for tensor in signature.outputs or () if tensor.classes}
    if named:
        found = _probe(run, signature.inputs, real_length)
        outputs = (x.model_copy(update={"classes": named.get(x.name, ())}) for x in found.outputs)
        return found.model_copy(update={"outputs": tuple(outputs)})
    if format_info(signature.format).has_traced_shapes and (text := _with_variable_length(signature)) is not None:
        with suppress(ModelInvalidError):  # a trace records the example's length, but text models usually accept others
            return _probe(run, text)
    try:
        return _probe(run, signature.inputs, real_length)
    except ModelInvalidError:
        if not any(x.datatype is Datatype.BYTES for x in signature.inputs):
            raise
        # Some tokenizers accept only one text at a time.
        return _probe(run, [x.model_copy(update={"shape": (1, *(x.shape or ())[1:])}) for x in signature.inputs])


def _with_variable_length(signature: Signature) -> tuple[TensorSignature, ...] | None:
    """Return the inputs with a variable length if all are integer vectors, as tokens are; else None."""
    tokens = all(
        x.datatype in (Datatype.INT32, Datatype.INT64) and x.shape and len(x.shape) == 2 for x in signature.inputs
    )
    return tuple(x.model_copy(update={"shape": (-1, -1)}) for x in signature.inputs) if tokens else None


def _probe(run: UncheckedModel, inputs: Sequence[TensorSignature], real_length: int = 0) -> TrialRun:
    shapes = [x.shape or () for x in inputs]
    variable = max(shape[1:].count(-1) for shape in shapes)
    if not variable:
        runs = [(rows, _run_synthetic(run, inputs, rows, 0)) for rows in _PROBE_ROWS]
        if sum(math.prod(shape[1:]) for shape in shapes) <= _MAX_SMALL_ROW:
            with suppress(ModelInvalidError):  # torch.export may bound the batch size
                runs[0] = _SMALL_ROWS, _run_synthetic(run, inputs, _SMALL_ROWS, 0)
        return _merge_runs(shapes, runs, None)
    tried = [length for length in _PROBE_LENGTHS if variable == 1 or length <= _MAX_MULTI_AXIS_LENGTH]
    if real_length:
        with suppress(ModelInvalidError):  # if the rows do not fit the model, verification reports that
            return _probe_lengths(run, inputs, _list_lengths_above(real_length, variable, tried[0]), real_length // 2)
    try:
        return _probe_lengths(run, inputs, tried, tried[-1] // 2)
    except ModelInvalidError as error:
        if variable == 1:
            with suppress(ModelInvalidError):
                return _probe_lengths(run, inputs, [_LONG_PROBE_LENGTH], _LONG_PROBE_LENGTH // 2)
        remedy = "if it needs other sizes, pass real rows with --data ROWS.npy, or a fixed shape with --shape"
        raise ModelInvalidError(f"{error}; {remedy}") from error


def _list_lengths_above(real_length: int, variable_axes: int, default: int) -> list[int]:
    """Return the limits to try for rows of this length, longest first. The memory of an image grows faster."""
    headroom = _LENGTH_HEADROOM if variable_axes == 1 else 2
    lengths = [max(default, headroom * real_length)]
    while lengths[-1] // 2 > real_length:
        lengths.append(lengths[-1] // 2)
    return [*lengths, real_length]


def _probe_lengths(
    run: UncheckedModel, inputs: Sequence[TensorSignature], tried: Sequence[int], shortest: int
) -> TrialRun:
    """Run a model on the longest of some lengths that it accepts, and on the next one, or else on `shortest`."""
    shapes = [x.shape or () for x in inputs]
    has_one_axis = max(shape[1:].count(-1) for shape in shapes) == 1
    failed: ModelInvalidError | None = None
    for longest, shorter in zip(tried, [*tried[1:], shortest], strict=True):
        try:
            long = _run_synthetic(run, inputs, _PROBE_ROWS[0], longest)
        except ModelInvalidError as error:
            failed = error
            continue
        if failed is not None and has_one_axis:
            longest = _bisect_max_length(run, inputs, longest, 2 * longest)
        try:
            short = _run_synthetic(run, inputs, _PROBE_ROWS[1], shorter)
            return _merge_runs(shapes, [(_PROBE_ROWS[0], long), (_PROBE_ROWS[1], short)], longest)
        except ModelInvalidError as error:
            raise ModelInvalidError(
                f"the file declares a variable length, but the model accepts {longest} and rejects {shorter}: {error}"
            ) from error
    assert failed is not None
    raise failed


def _bisect_max_length(run: UncheckedModel, inputs: Sequence[TensorSignature], works: int, fails: int) -> int:
    tried = works + 1  # most limits are powers of two, so try the next length first
    while fails - works > 1:
        try:
            _run_synthetic(run, inputs, 1, tried)
            works = tried
        except ModelInvalidError:
            fails = tried
        tried = (works + fails) // 2
    return works


def _run_synthetic(
    run: UncheckedModel, inputs: Sequence[TensorSignature], rows: int, length: int
) -> list[tuple[str | None, Any]]:
    random = np.random.default_rng(0)
    batch = [_synthetic_input(x, rows, length, random) for x in inputs]
    shapes = ", ".join(f"{x.name} {list(values.shape)}" for x, values in zip(inputs, batch, strict=True))
    with classify_errors(f"inference failed on synthetic inputs ({shapes}, batch first)", ModelInvalidError):
        return run(batch)


def _synthetic_input(tensor: TensorSignature, rows: int, length: int, random: np.random.Generator) -> Array:
    """Return normal floats, or 0 and 1 for integers, which may be indices. Rows start with 1, as masks require."""
    assert tensor.shape is not None and tensor.datatype is not None
    shape = (tensor.fixed_batch or rows, *(length if size == -1 else size for size in tensor.shape[1:]))
    dtype = np.dtype(tensor.datatype.numpy)
    if tensor.examples and tensor.datatype is not Datatype.BYTES:
        return make_rows(tensor, tensor.examples, shape[0])
    if tensor.datatype is Datatype.BYTES:
        return synthetic_texts(shape, TEXT_BYTES, random, tensor.examples)
    if dtype.kind == "f":
        return random.standard_normal(shape).astype(dtype)
    values = random.integers(0, 2, shape).astype(dtype)
    values.reshape(len(values), -1)[:, :1] = 1
    return make_plausible(str(tensor.name), values)


def _merge_runs(
    shapes: Sequence[tuple[int, ...]], runs: Sequence[tuple[int, list[tuple[str | None, Any]]]], longest: int | None
) -> TrialRun:
    """Merge two runs; dimensions that differ between them are variable."""
    (rows, one), (_, other) = runs
    fixed = next((shape[0] for shape in shapes if shape and shape[0] > 0), None)
    outputs = []
    for (name, value), (_, again) in zip(one, other, strict=True):
        found, second = _as_array(value), _as_array(again)
        if found is None or second is None:
            outputs.append(SampleOutput(name=name, kind=type(value).__name__))
            continue
        if found.ndim != second.ndim or not found.ndim or len(found) != (fixed or rows):
            outputs.append(_describe_unbatched(name, found, rows))
            continue
        sizes = (a if a == b else -1 for a, b in zip(found.shape[1:], second.shape[1:], strict=True))
        outputs.append(_describe_output(name, found, (fixed or -1, *sizes)))
    return TrialRun(inputs=tuple(shapes), outputs=tuple(outputs), max_length=longest)


def _describe_unbatched(name: str | None, values: Array, rows: int) -> SampleOutput:
    """Describe an output without a batch axis. It is usable only as the boxes, labels or scores of one image."""
    kind = f"shape {list(values.shape)} for {rows} rows, so it has no batch axis"
    if not values.ndim or values.shape[1:] not in ((), (4,), (6,)):
        return SampleOutput(name=name, kind=kind)
    described = _describe_output(name, values[None], (-1, -1, *values.shape[1:]))
    return described.model_copy(update={"datatype": None, "kind": kind})


def _as_array(value: Any) -> Array | None:
    """Convert an output to an array if possible; a scikit-learn sequence of maps gets one column per class."""
    if isinstance(value, np.ndarray):
        return value if value.dtype.kind in "fiubO" else None
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return np.array([list(row.values()) for row in value], np.float32)
    return None


def _describe_output(name: str | None, values: Array, shape: tuple[int, ...]) -> SampleOutput:
    if values.dtype.kind == "O":
        return SampleOutput(name=name, datatype=Datatype.BYTES, shape=shape)
    datatype = next((datatype for datatype in Datatype if np.dtype(datatype.numpy) == values.dtype), None)
    finite = values[np.isfinite(values)]
    if not finite.size:
        return SampleOutput(name=name, datatype=datatype, shape=shape)
    lowest, highest = float(finite.min()), float(finite.max())
    found: dict[str, Any] = {"integral": bool((finite == np.trunc(finite.astype(np.float64))).all())}
    if values.dtype.kind == "f" and finite.size == values.size:
        tolerance, wide = get_sum_tolerance(values), values.astype(np.float64)
        if (axis := _find_distribution_axis(wide, tolerance)) is not None:
            found |= {"distributions": True, "axis": axis}
        elif highest <= tolerance and (axis := _find_distribution_axis(np.exp(wide), tolerance)) is not None:
            found |= {"log_distributions": True, "axis": axis}
        elif values.ndim == 2 and values.shape[1] > 1:
            found["unit_norm"] = bool(np.allclose(np.linalg.norm(wide, axis=1), 1, atol=tolerance))
        elif values.ndim == 3:
            found["box_layout"] = _find_box_layout(wide)
    return SampleOutput(name=name, datatype=datatype, shape=shape, lowest=lowest, highest=highest, **found)


def _find_distribution_axis(values: Array, tolerance: float) -> int | None:
    """Return the row axis along which the values sum to 1; -1 is the last."""
    axes = reversed(list_distribution_axes(values, tolerance))
    best = min(axes, key=lambda axis: np.abs(values.sum(axis=axis) - 1).max(), default=None)
    if best is None:
        return None
    return -1 if best == values.ndim - 1 else best - 1


def _find_box_layout(values: Array) -> str | None:
    """Return the detection layout whose coordinates, scores and classes are plausible for a (rows, a, b) array."""
    transposed = values.shape[1] < values.shape[2] and values.shape[2] > 6
    boxes = values.swapaxes(1, 2) if transposed else values
    if boxes.shape[2] < 5:
        return None
    boxes = boxes.reshape(-1, boxes.shape[2])
    if not transposed and boxes.shape[1] == 6 and (boxes[:, 5] == np.trunc(boxes[:, 5])).all():
        kept = boxes[boxes[:, 4] > 0]  # padding rows may hold anything
        return "Boxes" if (kept[:, 4] <= 1).all() and (kept[:, 2:4] >= kept[:, :2]).all() else None
    has_pixels = boxes[:, 2:4].min() >= 0 and boxes[:, :4].max() > 2
    if has_pixels and boxes[:, 4:].min() >= 0 and boxes[:, 4:].max() <= 1:
        return "YOLOv8" if transposed else "YOLOv5"
    return None
