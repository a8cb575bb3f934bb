"""Warm-up, synthetic inputs, output checks and error classification for loaded models."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.data.tables.synthetic import make_synthetic_rows
from ensemble_runtime.errors import (
    DataError,
    DeviceUnavailableError,
    EnsembleError,
    ModelInvalidError,
    OutOfMemoryError,
)
from ensemble_runtime.models.backends.base import Array, Model, dtype_of
from ensemble_runtime.models.backends.real_rows import REAL_ROWS
from ensemble_runtime.models.devices.cuda import is_gpu_unavailable, shorten_cuda_message

_OUTPUT_SHAPE_HINT = "; change its `shape`, or name another output in the member's `outputs`"
_SAMPLING_RATE = re.compile(r"sr|fs|sampl(e|ing)_?rate", re.IGNORECASE)
_FIRST_WORD_TOKEN, _EOS_TOKEN = 4, 2
"""In language model vocabularies, lower IDs are special tokens (BOS, EOS, padding)."""
_WARM_UP_LENGTH = 32
"""Length of a variable dimension during warm-up, unless its maximum is smaller."""

_OUT_OF_MEMORY_PHRASES = (
    "out of memory",
    "outofmemory",
    "can't allocate memory",
    "cannot allocate memory",
    "failed to allocate memory",
    "is smaller than requested bytes",  # ONNX Runtime, at a session's GPU memory limit
    "bad_alloc",
    "bad allocation",
    "nvml_success == r internal assert failed",  # older torch on a MIG instance
    "_status_alloc_failed",  # cuBLAS and cuDNN workspace allocation
)


def warm_up(
    member: str,
    model: Model,
    inputs: Sequence[TensorSpec],
    outputs: Sequence[TensorSpec],
    batch_size: int,
    *,
    once: bool = False,
) -> dict[int, float]:
    """Run a model on stored or synthetic rows, check its outputs, and return this thread's CPU seconds by batch size.

    Batch sizes 1 and `batch_size` each run twice, because JIT compilers specialize on the second call with a shape.
    With `once`, they run only once.

    Raises:
        ModelInvalidError: The model fails, or an output does not match the manifest.
        OutOfMemoryError: The model runs out of memory.
    """
    length = find_working_length(model, inputs, _WARM_UP_LENGTH)
    seconds = dict.fromkeys(sorted({1, batch_size}), math.inf)
    for rows in seconds:
        for value in (1,) if once else (0, 1):
            batch = _make_warm_up_batch(inputs, rows, length, value)
            started = time.thread_time()
            try:
                results = model.predict(batch)
            except ModelInvalidError as error:
                raise ModelInvalidError(f"member '{member}': {error}") from error
            except Exception as error:
                raise _warm_up_error(member, inputs, batch, error) from error
            seconds[rows] = min(seconds[rows], time.thread_time() - started)
            check_outputs(member, results, outputs, rows)
    return seconds


def _warm_up_error(
    member: str, inputs: Sequence[TensorSpec], batch: Sequence[Array], error: Exception
) -> EnsembleError:
    shapes = ", ".join(f"{spec.name} {list(x.shape)}" for x, spec in zip(batch, inputs, strict=True))
    source = "the rows of `verification`" if REAL_ROWS.has_inputs(inputs) else "synthetic inputs"
    found = f"member '{member}': fails on {source} ({shapes}, batch first): {summarize_error(error)}"
    classified = classify_error(error, found)
    if not isinstance(classified, ModelInvalidError):  # other shapes would not help
        return classified
    hint = "if it expects other inputs, change `shape` and `datatype` of the `inputs`"
    if any(spec.text for spec in inputs):
        hint += ", or list valid texts in their `examples`"
    elif any(spec.columns for spec in inputs):
        hint += ", or list a valid row in their `examples`"
    return ModelInvalidError(f"{found}; {hint}")


def _make_warm_up_batch(inputs: Sequence[TensorSpec], rows: int, length: int, value: int) -> list[Array]:
    if REAL_ROWS.has_inputs(inputs):
        return REAL_ROWS.draw(inputs, rows, length, np.random.default_rng(value))
    return [_constant_rows(spec, _batch_shape(spec, rows, length), value) for spec in inputs]


def _constant_rows(spec: TensorSpec, shape: tuple[int, ...], value: int) -> Array:
    if spec.text or spec.examples:
        random = np.random.default_rng(value)
        return make_synthetic_rows(shape, dtype_of(spec), random, spec.examples, spec.column_types)
    return make_plausible(spec.name, np.full(shape, value, dtype_of(spec)))


def find_working_length(model: Model, inputs: Sequence[TensorSpec], preferred: int) -> int:
    """Return a length for variable dimensions that the model accepts.

    Audio models, for example, reject inputs shorter than their first window.

    Args:
        preferred: The first length to try. It is also returned if none works, so that errors refer to it.
    """
    maximum = max((spec.max_length for spec in inputs if not spec.fixed), default=0)
    preferred = max(preferred, REAL_ROWS.find_min_length(inputs))
    length, random = preferred, np.random.default_rng(0)
    while maximum:
        rows = make_batch(inputs, 1, length, random)
        if try_predict(model, rows) is not None:
            return length
        if length >= maximum:
            return preferred
        length = min(maximum, 4 * length)
    return preferred


def try_predict(model: Model, rows: Sequence[Array]) -> list[Array] | None:
    """Return a copy of the model's outputs, or None if it fails; warm-up reports failures."""
    try:
        return [result.copy() for result in model.predict(rows)]
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return None


def random_rows(spec: TensorSpec, rows: int, length: int, random: np.random.Generator) -> Array:
    """Return synthetic rows for an input: its `examples`, or floats in [-1, 1), words, or the integers 0 and 1.

    Values stay small because a model may use them as indices, and an out-of-range index on a GPU kills the process.
    Variable dimensions get `length`, capped at their maximum.
    """
    shape = _batch_shape(spec, rows, length)
    values = make_synthetic_rows(shape, dtype_of(spec), random, spec.examples, spec.column_types)
    return values if spec.examples else make_plausible(spec.name, values)


def make_batch(inputs: Sequence[TensorSpec], rows: int, length: int, random: np.random.Generator) -> list[Array]:
    """Return a batch for all inputs: rows of the samples file if there are any, or else `random_rows`."""
    if REAL_ROWS.has_inputs(inputs):
        return REAL_ROWS.draw(inputs, rows, length, random)
    return [random_rows(spec, rows, length, random) for spec in inputs]


def make_longest_batch(inputs: Sequence[TensorSpec], rows: int, random: np.random.Generator) -> list[Array]:
    """Return a batch whose variable dimensions have their maximum length."""
    return make_batch(inputs, rows, max(spec.max_length for spec in inputs), random)


def synthetic_inputs(model: Model, inputs: Sequence[TensorSpec], rows: int) -> list[Array]:
    """Return the result of `make_batch` at a length that the model accepts."""
    length, random = find_working_length(model, inputs, _WARM_UP_LENGTH), np.random.default_rng(0)
    return make_batch(inputs, rows, length, random)


def make_plausible(name: str, values: Array) -> Array:
    """Replace synthetic values with realistic ones if the input's name indicates a sampling rate or token IDs.

    Models reject unusual sampling rates. Padding tokens get no position embedding, so they would make a model
    appear to accept longer inputs than it does.
    """
    if name == "input_ids" and values.dtype.kind in "iu":
        tokens: Array = values + values.dtype.type(_FIRST_WORD_TOKEN)
        tokens[..., -1] = _EOS_TOKEN  # BART classifiers read the EOS position
        return tokens
    single = values.dtype.kind in "iu" and values.dtype.itemsize > 1 and values.size == len(values)
    return np.full_like(values, 16_000) if single and _SAMPLING_RATE.fullmatch(name) else values


def check_outputs(member: str, results: Sequence[Array], outputs: Sequence[TensorSpec], rows: int) -> None:
    """Check the number, shapes and datatypes of a batch's outputs.

    Raises:
        ModelInvalidError: An output does not match the manifest.
    """
    if len(results) != len(outputs):
        raise ModelInvalidError(f"member '{member}': {len(results)} outputs, expected {len(outputs)}; see `outputs`")
    for result, spec in zip(results, outputs, strict=True):
        if result.shape != (rows, *spec.shape) and (
            result.shape[:1] != (rows,) or not _matches_spec(result.shape[1:], spec)
        ):
            expected = ", ".join(map(str, (rows, *spec.shape)))
            found = ", ".join(map(str, result.shape))
            raise ModelInvalidError(
                f"member '{member}': output '{spec.name}' has shape [{found}], expected [{expected}] (batch first)"
                + ("" if spec.fixed else f", variable dimensions from 0 to {spec.max_length}")
                + (
                    "; if it has other classes, name them in the member's `classes`"
                    if spec.classes
                    else _OUTPUT_SHAPE_HINT
                )
            )
        if result.dtype != dtype_of(spec):
            raise ModelInvalidError(
                f"member '{member}': output '{spec.name}' is {result.dtype.name}, expected {spec.datatype.value}; "
                "change its `datatype`"
            )


def find_non_finite_rows(results: Sequence[Array]) -> NDArray[np.bool_] | None:
    """Return a mask of the rows with NaN or infinity in any output, or None if there are none.

    The common case costs one reduction: a sum of squares is finite only if all its terms are. If it overflows, the
    exact test decides. Unlike `sum`, a dot product needs no `errstate`, which would dominate the cost.
    """
    bad: NDArray[np.bool_] | None = None
    for result in results:
        if result.dtype.kind != "f" or math.isfinite(np.vdot(result, result)):
            continue
        non_finite = np.logical_not(np.isfinite(result.reshape(len(result), -1)).all(axis=1))
        bad = non_finite if bad is None else np.logical_or(bad, non_finite)
    return bad if bad is not None and bad.any() else None


def exclude_nan_inputs(bad: NDArray[np.bool_] | None, inputs: Sequence[Array]) -> NDArray[np.bool_] | None:
    """Remove from a mask the rows whose inputs contain NaN, since missing values may propagate; None if none remain."""
    if bad is None:
        return None
    for values in inputs:
        if values.dtype.kind == "f":
            bad = bad & ~np.isnan(values.reshape(len(values), -1)).any(axis=1)
    return bad if bad.any() else None


def classify_error(error: BaseException, message: str) -> EnsembleError:
    """Classify a model library's exception as out of memory, GPU unavailable, or invalid model."""
    if is_out_of_memory(error):
        return OutOfMemoryError(message)
    return (DeviceUnavailableError if is_gpu_unavailable(error) else ModelInvalidError)(message)


@contextmanager
def classify_errors(prefix: str, *kept: type[Exception]) -> Iterator[None]:
    """Raise the block's exceptions, except for those of the `kept` classes, as `classify_error` classifies them.

    Model libraries raise many classes without a common base.
    """
    try:
        yield
    except kept:
        raise
    except Exception as error:
        raise classify_error(error, f"{prefix}: {summarize_error(error)}") from error


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception means out of memory; torch and ONNX Runtime have no common class for it."""
    text = f"{type(error).__name__} {error}".lower()
    return isinstance(error, MemoryError) or any(phrase in text for phrase in _OUT_OF_MEMORY_PHRASES)


def is_bad_value(error: BaseException) -> bool:
    """Return whether a model that has passed its warm-up rejects an input value, such as an unknown category."""
    # CatBoost and ONNX Runtime have classes of their own, and torch reports an unknown token only in the message.
    is_value_error = isinstance(error, ValueError | DataError) or type(error).__name__ in (
        "CatBoostError",
        "InvalidArgument",
    )
    is_unknown_token = "index out of range in self" in str(error)
    return (is_value_error or is_unknown_token) and not is_out_of_memory(error)


def summarize_error(error: BaseException) -> str:
    """Format an exception as one line: its class and the cause.

    The cause is the first non-empty line of the message, or the last if TorchScript prepends its traceback.
    """
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    if not lines:
        return type(error).__name__
    if any(line.startswith("Traceback of TorchScript") for line in lines):
        cause = lines[-1][:500]
        return cause if re.match(r"[\w.]*(Error|Exception): ", cause) else f"{type(error).__name__}: {cause}"
    return f"{type(error).__name__}: {shorten_cuda_message(lines[0])}"


def _batch_shape(spec: TensorSpec, rows: int, length: int) -> tuple[int, ...]:
    return (rows, *(min(length, spec.max_length) if dim == -1 else dim for dim in spec.shape))


def _matches_spec(shape: tuple[int, ...], spec: TensorSpec) -> bool:
    if len(shape) != len(spec.shape):
        return False
    for size, declared in zip(shape, spec.shape, strict=True):
        fits = size <= spec.max_length if declared == -1 else size == declared
        if not fits:
            return False
    return True
