"""The reference of an imported AutoGluon predictor: pandas, and the original `TabularPredictor`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemblectl.checking.verify.references.libraries.base import Array, ReferenceFailedError
from ensemblectl.checking.verify.references.libraries.frames import (
    find_declared_columns,
    find_literal_values,
    keep_words,
)
from ensemblectl.checking.verify.references.libraries.rows import UserRows


def build_frame(predictor: Any, rows: UserRows, inputs: Sequence[TensorSpec]) -> Any:
    """Return all rows as the DataFrame that the predictor takes.

    Raises:
        ReferenceFailedError: The data lacks a column.
    """
    rows = keep_words(rows, find_literal_values(rows, inputs))
    names = predictor.features()
    columns = rows.find_columns(names)
    if columns is None:
        raise ReferenceFailedError(f"pandas does not find all of the predictor's columns: {', '.join(names[:12])}")
    frame = rows.require_frame()[columns].copy()
    if rows.cells is not None:
        # pandas reads the postal code 01067 as a number, although the predictor was trained on strings.
        strings = set(find_declared_columns(rows, inputs, ColumnType.STRING))
        for name in strings.intersection(frame.select_dtypes(exclude="object").columns):
            frame[name] = rows.cells[name]
    return frame.set_axis(names, axis=1)


def predict_rows(predictor: Any, model: str | None, table: Any, rows: Array) -> dict[str, Array]:
    """Return the predictor's results for some rows, by the names that `init` gives the outputs."""
    frame = table.iloc[rows]
    predictions = np.asarray(predictor.predict(frame, model=model))
    if not predictor.can_predict_proba:
        return {"prediction": predictions.reshape(len(frame), -1)}
    return {"probabilities": predictor.predict_proba(frame, model=model).to_numpy(), "label": predictions}
