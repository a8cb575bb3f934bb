"""The reference of an imported AutoGluon predictor: pandas, and the original `TabularPredictor`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from ensemble_runtime.config import ColumnType, TensorSpec
from ensemble_runtime.verification.libraries.base import Array, NoReferenceError
from ensemble_runtime.verification.libraries.frames import find_declared_columns
from ensemble_runtime.verification.libraries.rows import UserRows


def predict_rows(predictor: Any, model: str | None, rows: UserRows, inputs: Sequence[TensorSpec]) -> dict[str, Array]:
    """Return the predictor's results for the selected rows, by the names that `init` gives the outputs.

    Raises:
        NoReferenceError: The data lacks a column.
    """
    names = predictor.features()
    columns = rows.find_columns(names)
    if columns is None:
        raise NoReferenceError(f"pandas does not find all of the predictor's columns: {', '.join(names[:12])}")
    frame = rows.require_frame()[columns].copy()
    if rows.cells is not None:
        # pandas reads the postal code 01067 as a number, although the predictor was trained on strings.
        strings = set(find_declared_columns(rows, inputs, ColumnType.STRING))
        for name in strings.intersection(frame.select_dtypes(exclude="object").columns):
            frame[name] = rows.cells[name]
    frame = frame.set_axis(names, axis=1).iloc[list(rows.file.rows)]

    predictions = np.asarray(predictor.predict(frame, model=model))
    if not predictor.can_predict_proba:
        return {"prediction": predictions.reshape(len(frame), -1)}
    return {"probabilities": predictor.predict_proba(frame, model=model).to_numpy(), "label": predictions}
