"""Compares the combined outputs with the user's own predictions, and explains a mismatch. Pure.

The user's predictions come from another program, so they seldom have the form of a response. They are first brought
into that form. If they then differ, a cause is named only if it reproduces them: another order, or another rule.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.differences import ValuePair, add_negative_class
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.rows import Arrays
from ensemblectl.util.messages import format_names

Array = NDArray[Any]

_ROW_NAME = re.compile(r"|unnamed: \d+|index|row|file|filename|id|.*_id", re.IGNORECASE)
"""Columns that identify a row, such as the index that pandas writes."""
_MIN_ROWS_PER_WEIGHT = 3
"""Enough weights fit any few rows."""
_MAX_FITTED_VALUES = 100_000
_WEIGHT_SLACK = 0.01


class MissingResultError(DataError):
    """The user's predictions lack an item, which has this `position` among the selected rows."""

    def __init__(self, message: str, position: int) -> None:
        super().__init__(message)
        self.position = position


def pair_with_expected(
    expected: Arrays, served: Arrays, specs: Mapping[str, TensorSpec], warn: Callable[[str], None]
) -> dict[str, ValuePair]:
    """Return the values of each output that the user's predictions contain.

    Args:
        expected: The arrays or columns of the user's file, with the same rows as `served`.
        served: The outputs of the ensemble.
        specs: The declarations of the outputs, as far as the server reports them.
        warn: Receives each guess, and the names of the columns that are not compared.

    Raises:
        DataError: The predictions fit no output.
    """
    outputs = collect_outputs(expected, [name for name in served if "@" not in name], specs, warn)
    return {name: pair_output(name, specs.get(name), values, served[name]) for name, values in outputs.items()}


def collect_outputs(
    expected: Arrays, outputs: Sequence[str], specs: Mapping[str, TensorSpec], warn: Callable[[str], None]
) -> dict[str, Array]:
    """Return the user's values of each of the `outputs` that their columns contain; see `pair_with_expected`."""
    columns = _assign_columns(expected, list(outputs), specs, warn)
    used = {name for names in columns.values() for name in names}
    unused = [name for name in expected if name not in used and not _ROW_NAME.fullmatch(name)]
    if unused:
        warn(f"--expected: ignored columns: {format_names(unused)}")
    values = {}
    for output, names in columns.items():
        values[output] = expected[names[0]] if len(names) == 1 else np.stack([expected[x] for x in names], axis=1)
    return values


def pair_output(name: str, spec: TensorSpec | None, expected: Array, served: Array) -> ValuePair:
    """Bring the user's values of one output into the form of the served ones.

    Raises:
        DataError: They do not fit the output.
    """
    if spec is not None and spec.kind is OutputKind.DETECTION:
        return _pair_boxes(name, expected, served)
    return _pair(name, spec, expected, served)


def _assign_columns(
    expected: Arrays, outputs: list[str], specs: Mapping[str, TensorSpec], warn: Callable[[str], None]
) -> dict[str, list[str]]:
    """Return the user's columns for each output that they name, or else guess those of the main output."""
    named = {name: _find_named_columns(name, specs.get(name), expected) for name in outputs}
    if any(named.values()):
        return {name: columns for name, columns in named.items() if columns}
    read_from_models = [name for name in outputs if name not in specs or not specs[name].is_derived]
    main = (read_from_models or outputs)[0]
    guessed = _guess_columns(expected)
    warn(f"--expected names no output, so {_describe(guessed)} compared with '{main}'")
    return {main: guessed}


def _find_named_columns(output: str, spec: TensorSpec | None, expected: Arrays) -> list[str]:
    """Return the array with an output's name, its numbered columns, or the columns with the names of its classes."""
    whole = find_columns([output], expected)
    if whole:
        return [whole[output]]
    pattern = re.compile(rf"{re.escape(output)}((?:_\d+)+)", re.IGNORECASE)
    matches = [match for match in map(pattern.fullmatch, expected) if match]
    if matches:
        matches.sort(key=lambda match: [int(number) for number in match[1].split("_")[1:]])
        return [match[0] for match in matches]
    classes = spec.classes if spec is not None and not spec.labels else ()
    by_class = find_columns(classes, expected)
    return [by_class[name] for name in classes] if len(by_class) == len(classes) else []


def _guess_columns(expected: Arrays) -> list[str]:
    if len(expected) == 1:
        return list(expected)
    names = [name for name in expected if not _ROW_NAME.fullmatch(name)]
    floats = [name for name in names if expected[name].dtype.kind == "f"]
    if not names:
        raise DataError("--expected: got only columns that identify rows, expected predictions")
    return floats or names


def _describe(names: list[str]) -> str:
    if len(names) > 1:
        return f"the columns {format_names(names)} are"
    return f"'{names[0]}' is" if names[0] else "its array is"


def _pair(name: str, spec: TensorSpec | None, expected: Array, served: Array) -> ValuePair:
    has_distribution = spec is not None and (spec.kind is OutputKind.BINARY or spec.scores)
    if spec is not None and has_distribution and served.ndim <= 2:
        probabilities = add_negative_class(served)
        has_labels = expected.dtype.kind != "f" and expected.size == len(expected)
        if has_labels:
            return _pair_labels(expected.ravel(), probabilities.argmax(axis=1), spec.classes)
        if probabilities.shape[1] == 2:
            expected = add_negative_class(expected)
        served = probabilities
    if expected.size != served.size:
        sizes = f"got {expected.size // len(expected)} values in a row, expected {served.size // len(served)}"
        raise DataError(f"--expected: {sizes} for output '{name}'; name the columns after the output or its classes")
    expected = expected.reshape(served.shape)
    if spec is None or not spec.has_probabilities:
        return ValuePair(expected, served)
    class_axis = None if spec.has_sigmoid and not has_distribution else spec.axis_index + 1
    return ValuePair(expected, served, are_probabilities=True, class_axis=class_axis)


def _pair_boxes(name: str, expected: Array, served: Array) -> ValuePair:
    """Pad the boxes of both sides to one number."""
    if expected.dtype == object:  # lists without padding
        rows = [np.asarray(boxes, np.float64).reshape(1, -1, BOX_COLUMNS) for boxes in expected]
        count = max(boxes.shape[1] for boxes in rows)
        expected = np.concatenate([_pad_boxes(boxes, count) for boxes in rows])
    row_shape = expected.shape[1:]
    is_flattened = len(row_shape) == 1 and row_shape[0] % BOX_COLUMNS == 0
    has_box_rows = row_shape[1:] == (BOX_COLUMNS,)
    if expected.dtype.kind != "f" or not (is_flattened or has_box_rows):
        raise DataError(
            f"--expected: got {expected.dtype} {list(row_shape)} in a row, expected floats [boxes, {BOX_COLUMNS}] for "
            f"output '{name}'; save x1, y1, x2, y2, score and class, padded with zeros"
        )
    expected = expected.reshape(len(expected), -1, BOX_COLUMNS)
    count = max(expected.shape[1], served.shape[1])
    return ValuePair(_pad_boxes(expected, count), _pad_boxes(served, count))


def _pad_boxes(boxes: Array, count: int) -> Array:
    return np.pad(boxes, ((0, 0), (0, count - boxes.shape[1]), (0, 0)))


def _pair_labels(expected: Array, indices: Array, classes: tuple[str, ...]) -> ValuePair:
    """Pair labels with the most probable class, by name if they are names of classes and otherwise by index."""
    are_names = expected.dtype.kind not in "biu" or np.isin(expected.astype(str), classes).all()
    if classes and are_names:
        return ValuePair(expected.astype(str), np.array(classes)[indices])
    return ValuePair(expected, indices)


def explain_mismatch(
    output: str, spec: TensorSpec | None, values: ValuePair, served: Arrays, tolerance: float
) -> str | None:
    """Return the change that makes the served values of an output equal to the expected ones, if a usual one does.

    Args:
        served: The response, which may have each member's own values as OUTPUT@MEMBER.
    """
    has_numbers = values.expected.dtype.kind == "f" and values.served.dtype.kind == "f"
    has_boxes = spec is not None and spec.kind is OutputKind.DETECTION
    if has_boxes or not has_numbers or not np.isfinite(values.expected).all():
        return None

    members = {}
    for key, own in served.items():
        name, _, member = key.partition("@")
        if name == output and member:
            members[member] = pair_output(output, spec, values.expected, own).served
    return _explain_by_order(values, tolerance) or _explain_by_rule(values, members, tolerance)


def _explain_by_order(values: ValuePair, tolerance: float) -> str | None:
    def is_permuted(axis: int) -> bool:
        ordered = replace(values, expected=np.sort(values.expected, axis), served=np.sort(values.served, axis))
        return not ordered.find_mismatches(tolerance).any()

    if values.class_axis is not None and is_permuted(values.class_axis):
        return "the classes are in another order; name the columns after them"
    return "the same values are in another order of rows" if is_permuted(0) else None


def _explain_by_rule(values: ValuePair, members: Arrays, tolerance: float) -> str | None:
    def is_match(combined: Array) -> bool:
        return not replace(values, served=combined).find_mismatches(tolerance).any()

    if len(members) < 2 or values.expected.size > _MAX_FITTED_VALUES:
        return None
    stacked = np.stack(list(members.values()), axis=-1).astype(np.float64)
    if is_match(np.median(stacked, axis=-1)):
        return "the median of the members matches; set `combination.rule: Median`"
    weights = _fit_weights(stacked, values.expected)
    if weights is None or not is_match(stacked @ weights):
        return None
    listed = ", ".join(f"{name} {abs(weight):.3f}" for name, weight in zip(members, weights, strict=True))
    return f"the rule WeightedMean matches, with the weights {listed}"


def _fit_weights(stacked: Array, expected: Array) -> Array | None:
    """Return the weights of the closest mean of the members, which are on the last axis."""
    count = stacked.shape[-1]
    if len(expected) < _MIN_ROWS_PER_WEIGHT * count or not np.isfinite(stacked).all():
        return None
    weights, *_ = np.linalg.lstsq(stacked.reshape(-1, count), expected.ravel(), rcond=None)
    is_mean = weights.min() > -_WEIGHT_SLACK and abs(weights.sum() - 1) < _WEIGHT_SLACK
    return weights if is_mean else None
