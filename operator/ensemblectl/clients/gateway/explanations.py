"""Requests the explanations of rows, and converts them to the columns of a table."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import Arrays, predict
from ensemblectl.clients.gateway.server import ServedModel

_PREFIX = "explanation."


@dataclass(frozen=True)
class ExplanationTarget:
    """The number to explain. The server chooses what is None."""

    output: str | None = None
    class_name: str | int | None = None


@dataclass(frozen=True)
class Explanations:
    """The Shapley values of some rows. In each row, `base_values` and `values` add up to `predictions`."""

    output: str
    columns: tuple[str, ...]
    classes: NDArray[np.str_] | None
    """The explained class of each row, or None if the output is a single value."""
    predictions: NDArray[np.float64]
    base_values: NDArray[np.float64]
    """The mean prediction for the background rows."""
    values: NDArray[np.float64]
    """Shape (rows, columns)."""
    standard_errors: NDArray[np.float64]


def require_explanations(server: ServedModel) -> None:
    """Raise `DataError` unless an ensemble can explain its results."""
    if not server.explained_columns:
        raise DataError(
            f"'{server.model}' has no background for explanations; create its manifest with `ensemblectl init --data "
            "ROWS --explain`, or with `save(..., explain=True)`"
        )


def explain_rows(
    server: ServedModel,
    arrays: Arrays,
    target: ExplanationTarget,
    *,
    is_private: bool = False,
    on_progress: Callable[[float, int], None] = lambda done, total: None,
) -> Explanations:
    """Explain each row. On a server that `is_private`, the rows give way to no other request.

    Raises:
        EnsembleError: See `predict`.
    """
    require_explanations(server)
    choices = {"output": target.output, "class": target.class_name, "priority": 1 if is_private else None}
    parameters = {"explain": True} | {name: value for name, value in choices.items() if value is not None}
    # One record is thousands of rows, so a larger request would gain nothing, and could time out.
    result = predict(server, arrays, rows_per_request=1, parameters=parameters, on_progress=on_progress)
    outputs = result.outputs
    return Explanations(
        output=str(result.parameters["output"]),
        columns=server.explained_columns,
        classes=outputs.get("class"),
        predictions=outputs["prediction"],
        base_values=outputs["base_value"],
        values=outputs["values"],
        standard_errors=outputs["standard_errors"],
    )


def to_columns(explanations: Explanations) -> dict[str, NDArray[Any]]:
    """Return explanations as the columns that `predict` and `score` write beside the outputs."""
    columns: dict[str, NDArray[Any]] = {} if explanations.classes is None else {"class": explanations.classes}
    columns["prediction"] = explanations.predictions
    columns["base_value"] = explanations.base_values
    for kind, matrix in (("values", explanations.values), ("standard_errors", explanations.standard_errors)):
        for position, name in enumerate(explanations.columns):
            columns[f"{kind}.{name}"] = matrix[:, position]
    return {_PREFIX + name: values for name, values in columns.items()}
