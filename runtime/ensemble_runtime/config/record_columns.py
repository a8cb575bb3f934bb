"""The columns of a record as clients send it, and the checks of the settings that refer to them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod

from ensemble_runtime.config.combining.combination import FieldError
from ensemble_runtime.config.labels import list_labels
from ensemble_runtime.config.member import TensorSpec
from ensemble_runtime.config.serving import MlflowPredictions
from ensemble_runtime.config.transforms.spec import Transformable, derive_request_signature


def list_record_keys(spec: TensorSpec) -> tuple[str, ...]:
    """Return the keys of a record that hold an input: its columns, or else its name."""
    if spec.columns is not None and len(spec.shape) == 1:
        return spec.columns
    return (spec.name,)


def has_scalar_keys(spec: TensorSpec) -> bool:
    """Return whether each key of an input holds one value."""
    return spec.fixed and len(list_record_keys(spec)) == prod(spec.shape)


def order_columns(inputs: Sequence[TensorSpec]) -> list[str] | None:
    """Return the columns of a row that is sent as a list, or None if the inputs' `positions` do not determine them."""
    if not all(map(has_scalar_keys, inputs)):
        return None
    unplaced = [spec for spec in inputs if spec.positions is None]
    if len(unplaced) > 1:
        return None
    by_position: dict[int, str] = {}
    for spec in inputs:
        by_position.update(zip(spec.positions or (), list_record_keys(spec), strict=False))

    count = sum(len(list_record_keys(spec)) for spec in inputs)
    free_positions = [position for position in range(count) if position not in by_position]
    remaining = list_record_keys(unplaced[0]) if unplaced else ()
    if len(free_positions) != len(remaining):  # a position is repeated, or out of range
        return None
    by_position.update(zip(free_positions, remaining, strict=True))
    return [by_position[position] for position in range(count)]


def check_record_settings(ensemble: Transformable) -> Iterator[FieldError]:
    """Yield an error for each setting that does not fit the request signature."""
    inputs = derive_request_signature(ensemble).inputs
    has_positions = any(spec.positions is not None for spec in inputs)
    if has_positions and order_columns(inputs) is None:
        expected = "a distinct position below the number of all columns for each column, in all inputs but one"
        yield ("inputs",), f"`positions`: expected {expected}; correct or remove them"

    specs = {key: spec for spec in inputs if has_scalar_keys(spec) for key in list_record_keys(spec)}
    for name in ensemble.serving.optional_columns or ():
        if name not in specs:
            yield ("serving", "optionalColumns"), f"got '{name[:80]}', expected a column of a request's inputs"
        elif not _can_hold_null(specs[name]):
            remedy = "make its input FP64, or BYTES with `columnTypes`"
            yield ("serving", "optionalColumns"), f"column '{name[:80]}' cannot be null; {remedy}"

    yield from _check_mlflow_predictions(ensemble)


def _can_hold_null(spec: TensorSpec) -> bool:
    return spec.datatype.fractions or (spec.text and spec.column_types is not None)


def _check_mlflow_predictions(ensemble: Transformable) -> Iterator[FieldError]:
    predictions = ensemble.serving.mlflow_predictions
    path = ("serving", "mlflowPredictions")
    if predictions is MlflowPredictions.LABEL and not list_labels(ensemble):
        yield path, "no output holds the class probabilities of a row; remove the field, or set the output's `kind`"
    if predictions is MlflowPredictions.PROBABILITY and find_binary_output(ensemble) is None:
        yield path, "no output has the `kind` Binary; remove the field, or set the output's `kind`"


def find_binary_output(ensemble: Transformable) -> TensorSpec | None:
    """Return the first output whose last value is the probability of a positive class."""
    outputs = derive_request_signature(ensemble).outputs
    return next((spec for spec in outputs if spec.is_binary), None)
