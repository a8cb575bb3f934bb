"""Checks a member's answers against the manifest: once before it is ready, and cheaply on each batch."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array, Model, dtype_of
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.synthetic_texts import synthetic_texts
from ensemble_runtime.devices.cuda import is_gpu_unavailable
from ensemble_runtime.errors import DeviceUnavailableError, EnsembleError, ModelInvalidError, OutOfMemoryError

_MAX_COMPARED_VALUES = 100_000
"""So many values of two answers are compared at the most."""
_OUTPUT_SHAPE_HINT = "; change its `shape`, or name another output in the member's `outputs`"
_SAMPLING_RATE = re.compile(r"sr|fs|sampl(e|ing)_?rate", re.IGNORECASE)
_FIRST_WORD_TOKEN, _EOS_TOKEN = 4, 2
"""Tokens: those of lower numbers begin, end and fill up a text, in the vocabularies of language models."""
_WARM_UP_LENGTH = 32
"""Length that a variable dimension has at warm-up, unless its maximum is smaller."""


def warm_up(
    member: str, model: Model, inputs: Sequence[TensorSpec], outputs: Sequence[TensorSpec], batch_size: int
) -> None:
    """Run the model on made-up rows and check what it answers.

    One row and a full batch, each twice: compiling runtimes specialise on the second call of a shape.

    Raises:
        ModelInvalidError: names the member, the output, what was found and what was expected, or the model's failure.
        OutOfMemoryError: the model fails for lack of memory.
    """
    length = find_working_length(model, inputs, _WARM_UP_LENGTH)
    for rows in (1, batch_size):
        for value in (0, 1):
            batch = [_constant_rows(spec, _batch_shape(spec, rows, length), value) for spec in inputs]
            try:
                answers = model.predict(batch)
            except ModelInvalidError as error:
                raise ModelInvalidError(f"member '{member}': {error}") from error
            except Exception as error:
                raise _warm_up_error(member, inputs, batch, error) from error
            check_outputs(member, answers, outputs, rows)


def _warm_up_error(
    member: str, inputs: Sequence[TensorSpec], batch: Sequence[Array], error: Exception
) -> EnsembleError:
    shapes = ", ".join(f"{spec.name} {list(x.shape)}" for x, spec in zip(batch, inputs, strict=True))
    found = f"member '{member}': fails on made-up rows ({shapes}, batch first): {summarize_error(error)}"
    refusal = classify_error(error, found)
    if not isinstance(refusal, ModelInvalidError):  # other shapes would not help
        return refusal
    remedy = "if it takes others, change `shape` and `datatype` of the `inputs`"
    if any(spec.text for spec in inputs):
        remedy += ", or write texts that it knows into their `examples`"
    return ModelInvalidError(f"{found}; {remedy}")


def _constant_rows(spec: TensorSpec, shape: tuple[int, ...], value: int) -> Array:
    if spec.text:
        return synthetic_texts(shape, spec.itemsize, np.random.default_rng(value), spec.examples)
    return make_plausible(spec.name, np.full(shape, value, dtype_of(spec)))


def find_working_length(model: Model, inputs: Sequence[TensorSpec], least: int) -> int:
    """What variable dimensions are tried with: a length that the model computes.

    Models of sound take no row of a few samples: less than their first window is nothing.

    Args:
        model: As loaded.
        inputs: The manifest's inputs.
        least: What most models take; also where none of the others works, so that the failure is told of this one.
    """
    most = max((spec.max_length for spec in inputs if not spec.fixed), default=0)
    length, random = least, np.random.default_rng(0)
    while most:
        try:
            model.predict([random_rows(spec, 1, length, random) for spec in inputs])
        except Exception as error:
            if is_out_of_memory(error):
                raise
        else:
            return length
        if length >= most:
            return least
        length = min(most, 4 * length)
    return least


def random_rows(spec: TensorSpec, rows: int, length: int, random: np.random.Generator) -> Array:
    """Made-up rows of an input: fractions between -1 and 1, words, or 0 and 1 for whole numbers.

    These may be indices into a vocabulary, as may the whole part of a fraction: on a GPU one too large would end
    the process. Variable dimensions get `length`, or their maximum if that is less.
    """
    shape, dtype = _batch_shape(spec, rows, length), dtype_of(spec)
    if spec.text:
        return synthetic_texts(shape, spec.itemsize, random, spec.examples)
    values = random.uniform(-1, 1, shape) if dtype.kind == "f" else random.integers(0, 2, shape)
    return make_plausible(spec.name, values.astype(dtype))


def synthetic_inputs(model: Model, inputs: Sequence[TensorSpec], rows: int) -> list[Array]:
    """Made-up rows of all inputs, as long as the model takes them."""
    length, random = find_working_length(model, inputs, _WARM_UP_LENGTH), np.random.default_rng(0)
    return [random_rows(spec, rows, length, random) for spec in inputs]


def make_plausible(name: str, made_up: Array) -> Array:
    """Made-up rows of an input, or what such a one usually has: a sampling rate, or tokens.

    Models refuse other rates. Tokens of the lowest numbers fill rows up, and have no place of their own among the
    positions that a model knows: more of them are taken than of any others.
    """
    if name == "input_ids" and made_up.dtype.kind in "iu":
        tokens: Array = made_up + made_up.dtype.type(_FIRST_WORD_TOKEN)
        tokens[..., -1] = _EOS_TOKEN  # where BART's classifiers look
        return tokens
    single = made_up.dtype.kind in "iu" and made_up.dtype.itemsize > 1 and made_up.size == len(made_up)
    return np.full_like(made_up, 16_000) if single and _SAMPLING_RATE.fullmatch(name) else made_up


def relative_difference(
    expected: Sequence[Array], found: Sequence[Array], scales: Sequence[float] | None = None
) -> float:
    """The distance of two answers, relative to the largest value; infinite where shapes or datatypes differ.

    Whole numbers count only where there is nothing else: between two classes that are as likely, rounding decides.

    Args:
        expected: One array for each output.
        found: The same.
        scales: What is large in each output; by default the largest value that is expected.
    """
    if any(a.shape != b.shape for a, b in zip(expected, found, strict=True)):
        return math.inf
    expected, found = [_subsample(array) for array in expected], [_subsample(array) for array in found]
    fractions = [i for i, array in enumerate(expected) if array.dtype.kind == "f" and array.size]
    if not fractions:
        return 0.0 if all(map(np.array_equal, expected, found)) else math.inf
    most = 0.0
    for i in fractions:
        a, b = expected[i].astype(np.float64), found[i].astype(np.float64)
        if not np.array_equal(np.isfinite(a), np.isfinite(b)):
            return math.inf
        known = np.isfinite(a)
        gap = float(np.abs(a - b)[known].max(initial=0))
        if gap:
            most = max(most, gap / (scales[i] if scales and scales[i] else max_magnitude(a) or gap))
    return most


def _subsample(array: Array) -> Array:
    """So many values as tell; a mask of many classes has millions."""
    if array.size <= _MAX_COMPARED_VALUES:
        return array
    return array.reshape(-1)[np.random.default_rng(0).integers(0, array.size, _MAX_COMPARED_VALUES)]


def max_magnitude(array: Array) -> float:
    """The largest magnitude among the finite values; 0 without any."""
    if array.dtype.kind == "S":
        return 0.0
    array = _subsample(array)
    return float(np.abs(array[np.isfinite(array)]).max(initial=0))


def check_outputs(member: str, answers: Sequence[Array], outputs: Sequence[TensorSpec], rows: int) -> None:
    """Check one batch's answers: their number, shapes and datatypes.

    Raises:
        ModelInvalidError: names the member, the output, what was found and what was expected.
    """
    if len(answers) != len(outputs):
        raise ModelInvalidError(f"member '{member}': {len(answers)} outputs, expected {len(outputs)}; see `outputs`")
    for answer, spec in zip(answers, outputs, strict=True):
        if answer.shape != (rows, *spec.shape) and (
            answer.shape[:1] != (rows,) or not _matches_spec(answer.shape[1:], spec)
        ):
            expected = ", ".join(map(str, (rows, *spec.shape)))
            found = ", ".join(map(str, answer.shape))
            raise ModelInvalidError(
                f"member '{member}': output '{spec.name}' has shape [{found}], expected [{expected}] (batch first)"
                + ("" if spec.fixed else f", variable dimensions from 1 to {spec.max_length}")
                + (
                    "; if it has other classes, name them in the member's `classes`"
                    if spec.classes
                    else _OUTPUT_SHAPE_HINT
                )
            )
        if answer.dtype != dtype_of(spec):
            raise ModelInvalidError(
                f"member '{member}': output '{spec.name}' is {answer.dtype.name}, expected {spec.datatype.value}; "
                "change its `datatype`"
            )


def find_non_finite_rows(answers: Sequence[Array]) -> NDArray[np.bool_] | None:
    """Which rows hold a NaN or an infinity in any output; None if none does.

    The common case costs one reduction: a sum of squares is finite only if all its terms are. Where it overflows, the
    exact test clears the rows. (A dot product, unlike `sum`, needs no `errstate`, which costs more than the rest.)
    """
    bad: NDArray[np.bool_] | None = None
    for answer in answers:
        if answer.dtype.kind != "f" or math.isfinite(np.vdot(answer, answer)):
            continue
        unsound = np.logical_not(np.isfinite(answer.reshape(len(answer), -1)).all(axis=1))
        bad = unsound if bad is None else np.logical_or(bad, unsound)
    return bad if bad is not None and bad.any() else None


def exclude_nan_inputs(bad: NDArray[np.bool_] | None, inputs: Sequence[Array]) -> NDArray[np.bool_] | None:
    """Of bad rows those that did not come with a NaN already: what is missing in a row may be missing in its answer."""
    if bad is None:
        return None
    for values in inputs:
        if values.dtype.kind == "f":
            bad = bad & ~np.isnan(values.reshape(len(values), -1)).any(axis=1)
    return bad if bad.any() else None


def classify_error(error: BaseException, message: str) -> EnsembleError:
    """Classify an exception that a model or its library raised.

    Lack of memory, a GPU that cannot be used now, or else a model of no use.
    """
    if is_out_of_memory(error):
        return OutOfMemoryError(message)
    return (DeviceUnavailableError if is_gpu_unavailable(error) else ModelInvalidError)(message)


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an exception tells of lacking memory; torch and ONNX Runtime have no common class for it."""
    text = f"{type(error).__name__} {error}".lower()
    return isinstance(error, MemoryError) or any(phrase in text for phrase in _OUT_OF_MEMORY_PHRASES)


_OUT_OF_MEMORY_PHRASES = (
    "out of memory",
    "outofmemory",
    "can't allocate memory",
    "cannot allocate memory",
    "failed to allocate memory",
    "is smaller than requested bytes",  # ONNX Runtime, of the part of a GPU that a session may take
    "bad_alloc",
    "bad allocation",
    "_status_alloc_failed",  # cuBLAS and cuDNN, whose workspace finds no room beside torch's
)


def summarize_error(error: BaseException) -> str:
    """An exception as one line: its class and the line of its message that tells the cause.

    That is the first that says something; the last where TorchScript puts its own traceback before it.
    """
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    if not lines:
        return type(error).__name__
    if any(line.startswith("Traceback of TorchScript") for line in lines):
        cause = lines[-1][:500]
        return cause if re.match(r"[\w.]*(Error|Exception): ", cause) else f"{type(error).__name__}: {cause}"
    return f"{type(error).__name__}: {lines[0][:500]}"


def _batch_shape(spec: TensorSpec, rows: int, length: int) -> tuple[int, ...]:
    return (rows, *(min(length, spec.max_length) if dim == -1 else dim for dim in spec.shape))


def _matches_spec(shape: tuple[int, ...], spec: TensorSpec) -> bool:
    return len(shape) == len(spec.shape) and all(
        1 <= found <= spec.max_length if dim == -1 else found == dim
        for found, dim in zip(shape, spec.shape, strict=True)
    )
