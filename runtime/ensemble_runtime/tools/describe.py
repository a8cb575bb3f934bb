"""Runs a few made-up rows through a model file to find what its signature leaves open.

That is: what a torch model puts out at all, which sizes follow the input's, how long a row may be, and whether numbers
are class probabilities. The model runs as its library opens it, with no manifest to hold it to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import classify_error, make_plausible, summarize_error
from ensemble_runtime.backends.onnx.batch_axis import BatchLayout, find_batch_axes
from ensemble_runtime.backends.onnx.graph import with_portable_locale
from ensemble_runtime.backends.onnx.session import retry_with_extensions as with_onnx_operators
from ensemble_runtime.backends.registry import detect_format, read_signature
from ensemble_runtime.backends.torch.architecture import architecture_hash
from ensemble_runtime.backends.torch.archive import retry_with_torchvision
from ensemble_runtime.config import ModelSource
from ensemble_runtime.config.base import Datatype, ModelFormat
from ensemble_runtime.config.member import TEXT_BYTES
from ensemble_runtime.config.model_description import (
    DescribedModel,
    DescriptionRequest,
    Sample,
    SampleOutput,
    Signature,
    TensorSignature,
)
from ensemble_runtime.config.synthetic_texts import synthetic_texts
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.storage.cache import fetch
from ensemble_runtime.tools.hub_metadata import (
    find_tokenizer,
    has_sibling_files,
    read_hub_metadata,
    with_audio_length,
    with_classes,
)

_PROBE_LENGTHS = (1024, 512, 256, 128, 64, 32, 16, 8)
"""What a variable dimension is tried with, the longest first; the longest that works is the bound."""
_MAX_MULTI_AXIS_LENGTH = 256
"""The same where rows have several, as images of any size do: they would be computed for minutes."""
_PROBE_ROWS = (3, 2)

Run = Callable[[Sequence[Array]], list[tuple[str | None, Any]]]
"""From one array an input, in the file's order, to the outputs with their names."""


def sample_model(path: Path, signature: Signature) -> Sample:
    """Run a model on made-up rows.

    Args:
        path: The file.
        signature: What it tells of itself, with a shape and a datatype for every input.

    Raises:
        ModelInvalidError: it cannot be loaded, or takes no rows that were tried.
        OutOfMemoryError: it has no room.
    """
    try:
        run = _opened(path, signature)
    except ModelInvalidError:
        raise
    except Exception as error:  # see `loading`
        raise classify_error(error, f"cannot be loaded: {summarize_error(error)}") from error
    named = {tensor.name: tensor.classes for tensor in signature.outputs or () if tensor.classes}
    if named:
        found = _probe(run, signature.inputs)
        outputs = (x.model_copy(update={"classes": named.get(x.name, ())}) for x in found.outputs)
        return found.model_copy(update={"outputs": tuple(outputs)})
    if signature.format is ModelFormat.TORCH_SCRIPT and (text := _with_variable_length(signature)) is not None:
        try:  # what was traced has the length of its example; text seldom keeps to one
            return _probe(run, text)
        except ModelInvalidError:
            pass
    try:
        return _probe(run, signature.inputs)
    except ModelInvalidError:
        if not any(x.datatype is Datatype.BYTES for x in signature.inputs):
            raise
        # Some tokenizers take a single text.
        return _probe(run, [x.model_copy(update={"shape": (1, *(x.shape or ())[1:])}) for x in signature.inputs])


def _with_variable_length(signature: Signature) -> tuple[TensorSignature, ...] | None:
    """The inputs with a variable length where all of them are rows of whole numbers, as tokens are."""
    tokens = all(
        x.datatype in (Datatype.INT32, Datatype.INT64) and x.shape and len(x.shape) == 2 for x in signature.inputs
    )
    return tuple(x.model_copy(update={"shape": (-1, -1)}) for x in signature.inputs) if tokens else None


def _probe(run: Run, inputs: Sequence[TensorSignature]) -> Sample:
    shapes = [x.shape or () for x in inputs]
    variable = max(shape[1:].count(-1) for shape in shapes)
    if not variable:
        return _merge_runs(shapes, [(rows, _run_synthetic(run, inputs, rows, 0)) for rows in _PROBE_ROWS], None)
    failed: ModelInvalidError | None = None
    tried = [length for length in _PROBE_LENGTHS if variable == 1 or length <= _MAX_MULTI_AXIS_LENGTH]
    for longest, shorter in zip(tried, [*tried[1:], tried[-1] // 2], strict=True):
        try:
            long = _run_synthetic(run, inputs, _PROBE_ROWS[0], longest)
        except ModelInvalidError as error:
            failed = error
            continue
        if failed is not None and variable == 1:
            longest = _bisect_max_length(run, inputs, longest, 2 * longest)
        try:
            return _merge_runs(
                shapes,
                [(_PROBE_ROWS[0], long), (_PROBE_ROWS[1], _run_synthetic(run, inputs, _PROBE_ROWS[1], shorter))],
                longest,
            )
        except ModelInvalidError as error:
            raise ModelInvalidError(
                f"takes rows of length {longest} and not of {shorter}, though its file says that any will do: {error}"
            ) from error
    assert failed is not None
    raise failed


def _bisect_max_length(run: Run, inputs: Sequence[TensorSignature], works: int, fails: int) -> int:
    """The longest row that a model takes, between one length that works and one that does not."""
    tried = works + 1  # most bounds are powers of two, as those of BERT
    while fails - works > 1:
        try:
            _run_synthetic(run, inputs, 1, tried)
            works = tried
        except ModelInvalidError:
            fails = tried
        tried = (works + fails) // 2
    return works


def _run_synthetic(run: Run, inputs: Sequence[TensorSignature], rows: int, length: int) -> list[tuple[str | None, Any]]:
    random = np.random.default_rng(0)
    batch = [_synthetic_input(x, rows, length, random) for x in inputs]
    try:
        return run(batch)
    except ModelInvalidError:
        raise
    except Exception as error:
        shapes = ", ".join(f"{x.name} {list(values.shape)}" for x, values in zip(inputs, batch, strict=True))
        raise classify_error(
            error, f"fails on made-up rows ({shapes}, batch first): {summarize_error(error)}"
        ) from error


def _synthetic_input(tensor: TensorSignature, rows: int, length: int, random: np.random.Generator) -> Array:
    """Normal numbers, or 0 and 1 for whole ones, which may be indices; never 0 alone, which would mask everything."""
    assert tensor.shape is not None and tensor.datatype is not None
    shape = (tensor.fixed_batch or rows, *(length if size == -1 else size for size in tensor.shape[1:]))
    dtype = np.dtype(tensor.datatype.numpy)
    if tensor.datatype is Datatype.BYTES:
        return synthetic_texts(shape, TEXT_BYTES, random, tensor.examples)
    if dtype.kind == "f":
        return random.standard_normal(shape).astype(dtype)
    values = random.integers(0, 2, shape).astype(dtype)
    values.reshape(len(values), -1)[:, :1] = 1
    return make_plausible(str(tensor.name), values)


def _merge_runs(
    shapes: Sequence[tuple[int, ...]], runs: Sequence[tuple[int, list[tuple[str | None, Any]]]], longest: int | None
) -> Sample:
    """What two runs have in common; sizes that differ between them are variable."""
    (rows, one), (_, other) = runs
    fixed = next((shape[0] for shape in shapes if shape and shape[0] > 0), None)
    outputs = []
    for (name, value), (_, again) in zip(one, other, strict=True):
        found, second = _as_array(value), _as_array(again)
        if found is None or second is None:
            outputs.append(SampleOutput(name=name, kind=type(value).__name__))
            continue
        if found.ndim != second.ndim or not found.ndim or len(found) != (fixed or rows):
            outputs.append(SampleOutput(name=name, kind=f"a tensor of shape {list(found.shape)} for {rows} rows"))
            continue
        sizes = (a if a == b else -1 for a, b in zip(found.shape[1:], second.shape[1:], strict=True))
        outputs.append(_describe_output(name, found, (fixed or -1, *sizes)))
    return Sample(inputs=tuple(shapes), outputs=tuple(outputs), max_length=longest)


def _as_array(value: Any) -> Array | None:
    """An output as numbers; a sequence of maps, as scikit-learn's exporters write it, has a column a class."""
    if isinstance(value, np.ndarray):
        return value if value.dtype.kind in "fiubO" else None
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return np.array([list(row.values()) for row in value], np.float32)
    return None


def _describe_output(name: str | None, values: Array, shape: tuple[int, ...]) -> SampleOutput:
    if values.dtype.kind == "O":
        return SampleOutput(name=name, datatype=Datatype.BYTES, shape=shape)
    finite = values[np.isfinite(values)].astype(np.float64) if values.dtype.kind == "f" else values
    sums = values.sum(axis=-1, dtype=np.float64) if values.ndim > 1 and values.shape[-1] > 1 else np.zeros(1)
    near = 1e-2 if values.dtype.itemsize == 2 else 1e-3
    return SampleOutput(
        name=name,
        datatype=next((datatype for datatype in Datatype if np.dtype(datatype.numpy) == values.dtype), None),
        shape=shape,
        lowest=float(finite.min()) if finite.size else None,
        highest=float(finite.max()) if finite.size else None,
        distributions=values.dtype.kind == "f" and bool(values.min() >= -near and np.allclose(sums, 1, atol=near)),
    )


def _opened(path: Path, signature: Signature) -> Run:
    if signature.format is ModelFormat.ONNX:
        return _onnx(path, signature.inputs)
    return _torch(path, signature)


def _onnx(path: Path, inputs: Sequence[TensorSignature]) -> Run:
    import onnxruntime

    from ensemble_runtime.backends.onnx.session import create_cpu_session

    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4
    changed = with_portable_locale(path) if any(x.datatype is Datatype.BYTES for x in inputs) else None
    model = str(path) if changed is None else changed.SerializeToString()
    session = with_onnx_operators(options, lambda: create_cpu_session(model, options))
    names = [output.name for output in session.get_outputs()]
    shapes = {found.name: found.shape for found in session.get_inputs()}
    layout = BatchLayout(
        find_batch_axes([shapes[str(x.name)] or (() if len(x.shape or ()) == 1 else None) for x in inputs])
    )

    def compute(batch: Sequence[Array]) -> Sequence[Any]:
        answers: Sequence[Any] = session.run(names, {str(x.name): v for x, v in zip(inputs, batch, strict=True)})
        return answers

    def run(batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
        if not layout.learnt:
            layout.learn(compute, batch)
        return list(zip(names, layout.run(compute, batch), strict=True))

    return run


def _torch(path: Path, signature: Signature) -> Run:
    import torch

    from ensemble_runtime.backends.torch.graph import suppress_warnings

    labels: Sequence[str | None] | None = None
    if signature.format is ModelFormat.TORCH_EXPORT:
        from ensemble_runtime.backends.torch.export import load_export

        cpu = torch.device("cpu")
        module: Any = retry_with_torchvision(
            path, lambda: load_export(path, cpu, torch.float32, allow_pickle=False)
        ).module
        labels = [output.name for output in signature.outputs or ()]
    else:
        with suppress_warnings():
            module = torch.jit.load(path, map_location="cpu").eval().float()  # as it is served

    def run(batch: Sequence[Array]) -> list[tuple[str | None, Any]]:
        tensors = [torch.from_numpy(values) for values in batch]
        with torch.inference_mode():
            answer = module(*(x.float() if x.is_floating_point() else x for x in tensors))
        if isinstance(answer, Mapping):
            return [(str(name), _numpy(value)) for name, value in answer.items()]
        values = answer if isinstance(answer, tuple | list) else [answer]
        return list(zip(labels or [None] * len(values), map(_numpy, values), strict=True))

    return run


def _numpy(value: Any) -> Any:
    import torch

    if not isinstance(value, torch.Tensor):
        return value
    return (value.float() if value.dtype is torch.bfloat16 else value).cpu().numpy()


# Describes model files, for `ensemblectl init`: digest, signature, and what sample rows show.


def describe(request: DescriptionRequest, cache: Path) -> Iterator[DescribedModel]:
    """Describe files, in their order; what is wrong with one is told in its place.

    What a file does not tell of its inputs (a scripted torch model knows their names alone) is taken from the request,
    or else from the other files.
    """
    paths = [_local_path(file, request, cache) for file in request.files]
    found = [_try_read_signature(path) for path in paths]
    known = [signature for signature in found if isinstance(signature, Signature)]
    for file, path, signature in zip(request.files, paths, found, strict=True):
        if not isinstance(signature, Signature):
            yield DescribedModel(file=file, refused=signature)
            continue
        try:
            digest = request.digests.get(file)
            if digest is None:
                digest = fetch(ModelSource(uri=path.as_uri(), format=signature.format), cache).sha256
            whole = _complete_signature(signature, known, request)
            address = file if file in request.digests else path.as_uri()
            beside = read_hub_metadata(address, cache)
            seen = with_audio_length(sample_model(path, whole), whole, beside.sampling_rate)
            wanted = request.tokenizers or (
                has_sibling_files(address) and any(x.name == "input_ids" for x in whole.inputs)
            )
            yield DescribedModel(
                file=file,
                sha256=digest,
                architecture=architecture_hash(path, signature.format),
                signature=whole,
                sample=with_classes(seen, beside.classes),
                images=beside.images,
                tokenizer=find_tokenizer(address, cache) if wanted else None,
                pairs=beside.pairs,
            )
        except EnsembleError as error:
            yield DescribedModel(file=file, refused=str(error))


def _local_path(file: str, request: DescriptionRequest, cache: Path) -> Path:
    """Where a file is on this machine."""
    if file not in request.digests:
        return Path(file).absolute()
    return fetch(ModelSource(uri=file, format=ModelFormat.ONNX, sha256=request.digests[file]), cache).path


def _try_read_signature(path: Path) -> Signature | str:
    """The description of a file, or why it is no model."""
    try:
        return read_signature(path, detect_format(path))
    except ModelInvalidError as error:
        return str(error)


def _complete_signature(signature: Signature, others: Sequence[Signature], request: DescriptionRequest) -> Signature:
    """A signature whose inputs all have a shape and a datatype.

    Raises:
        ModelInvalidError: They are not given, or a manifest cannot name an input.
    """
    inputs = []
    for place, tensor in enumerate(signature.inputs):
        if tensor.kind is not None:
            raise ModelInvalidError(f"input '{tensor.name}' is {tensor.kind}; expected numbers")
        stated = request.shapes.get(tensor.name or "")
        if stated is not None:
            datatype = tensor.datatype or Datatype.FP32
            inputs.append(tensor.model_copy(update={"shape": (-1, *stated), "datatype": datatype}))
        elif tensor.shape is None or tensor.datatype is None:
            inputs.append(_infer_from_others(tensor, place, len(signature.inputs), others))
        else:
            inputs.append(tensor)
    return signature.model_copy(update={"inputs": tuple(inputs)})


def _infer_from_others(tensor: TensorSignature, place: int, count: int, others: Sequence[Signature]) -> TensorSignature:
    """The input of another file that has the same name, or else the same place."""
    whole = [other.inputs for other in others if all(x.shape is not None and x.datatype for x in other.inputs)]
    alike = [x for inputs in whole for x in inputs if x.name == tensor.name]
    alike += [inputs[place] for inputs in whole if len(inputs) == count]
    if not alike:
        raise ModelInvalidError(
            f"does not tell the shape of input '{tensor.name}'; give it without the batch axis, "
            f"e.g. --shape {tensor.name}=3,224,224"
        )
    like = alike[0]
    return tensor.model_copy(update={"shape": (-1, *(like.shape or ())[1:]), "datatype": like.datatype})
