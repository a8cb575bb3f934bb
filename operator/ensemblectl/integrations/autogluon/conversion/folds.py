"""Writes the file of one fold, on a fast path if that reproduces AutoGluon's predictions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_runtime.checks.outputs import measure_error
from ensemble_runtime.checks.tolerances import CONVERTED_TABULAR
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.integrations.autogluon.backend import load_fold
from ensemble_runtime.integrations.autogluon.features import Dtypes, to_frame
from ensemble_runtime.integrations.autogluon.files import FoldHeader, write_file
from ensemble_runtime.integrations.autogluon.loading import get_python_version
from ensemble_runtime.integrations.autogluon.predictors import is_calibrated
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.checks import summarize_error
from ensemblectl.integrations.autogluon.conversion.fast_paths import (
    UnsupportedModelError,
    describe_encoder,
    find_fast_path,
)
from ensemblectl.integrations.autogluon.conversion.graph import list_stack_columns


@dataclass(frozen=True)
class Targets:
    """The mapping from the models' predictions to the predictor's."""

    width: int
    """The number of the predictor's classes or quantiles, or 1."""
    class_positions: list[int] | None = None
    """For classification, the position of each of the models' classes among the predictor's."""
    is_scalar: bool = False
    """Whether the models return an array of shape (rows,)."""

    @property
    def stacked_elements(self) -> list[int]:
        """The elements of a member's output that AutoGluon's models return: of two classes, only the second."""
        if self.class_positions is None:
            return list(range(self.width))
        return self.class_positions[1:] if len(self.class_positions) == 2 else self.class_positions


@dataclass(frozen=True)
class LevelRows:
    """The rows on which the folds of one level are verified."""

    matrix: Array
    dtypes: Dtypes


@dataclass(frozen=True)
class WrittenFold:
    """The result of `write_fold`."""

    predictions: Array
    """The file's predictions for the rows, in the form of AutoGluon's models."""
    fallback_reason: str | None
    """Why AutoGluon's own code runs the fold; None if it has a fast path."""


def write_fold(path: Path, model: Any, rows: LevelRows, targets: Targets) -> WrittenFold:
    """Write a fold's file, and verify it.

    Raises:
        ModelInvalidError: Not even a copy of the model reproduces its predictions.
    """
    frame = to_frame(rows.matrix, rows.dtypes)
    expected = np.asarray(model.predict_proba(frame.copy()))
    try:
        fast_path = find_fast_path(model, frame)
        encoder = describe_encoder(fast_path, rows.dtypes, rows.matrix[0])
        content: dict[str, Any] = {"kind": fast_path.kind, "model": fast_path.fields, "encoder": encoder}
        is_clipped = bool(model.normalize_pred_probas)
        _write(path, FoldHeader(), content, rows, targets, is_clipped=is_clipped)
        return WrittenFold(_verify(path, rows, targets, expected), None)
    except (UnsupportedModelError, ModelInvalidError) as error:
        reason = str(error)
    except Exception as error:  # the conversion reads private attributes, which differ between versions
        reason = f"its conversion failed with {summarize_error(error)}"

    content = {"kind": "AutoGluon", "model": _copy_model(model, rows.dtypes), "encoder": None}
    _write(path, describe_versions(), content, rows, targets, is_clipped=False)
    return WrittenFold(_verify(path, rows, targets, expected), reason)


def describe_versions() -> FoldHeader:
    """Return the header of a file that holds AutoGluon's own objects."""
    return FoldHeader(autogluon=metadata.version("autogluon.tabular"), python=get_python_version())


def list_features(model: Any) -> list[str]:
    """Return the generated features and the stacked predictions that a model takes."""
    stacked = [column for columns in list_stack_columns(model).values() for column in columns]
    return list(dict.fromkeys([*stacked, *model.features]))


def _copy_model(model: Any, dtypes: Dtypes) -> dict[str, Any]:
    """Return the argument of `predictors.load_own_code`."""
    folder = Path(model.path)
    # `utils` holds out-of-fold predictions, which only training needs.
    files = [file for file in sorted(folder.rglob("*")) if file.is_file() and not file.is_relative_to(folder / "utils")]
    positions = {name: position for position, name in enumerate(dtypes)}
    names = list_features(model)
    return {
        "class": type(model),
        "files": {str(file.relative_to(folder)): file.read_bytes() for file in files},
        "is_uncalibrated": not is_calibrated(model),
        "sources": np.array([positions[name] for name in names]),
        "dtypes": {name: dtypes[name] for name in names},
    }


def _write(
    path: Path, versions: FoldHeader, content: Mapping[str, Any], rows: LevelRows, targets: Targets, *, is_clipped: bool
) -> None:
    is_classifier = targets.class_positions is not None
    sizes = {"input_width": len(rows.dtypes), "output_width": targets.width, "is_classifier": is_classifier}
    classes = {"positions": targets.class_positions, "count": targets.width, "is_clipped": is_clipped}
    write_file(path, versions.model_copy(update=sizes), {**content, "classes": classes})


def _verify(path: Path, rows: LevelRows, targets: Targets, expected: Array) -> Array:
    """Load a file as the server does, and return its predictions if they are the expected ones."""
    fold = load_fold(path, 1, allow_pickle=True)
    predictions = fold.predict(fold.transform(rows.matrix)).reshape(len(rows.matrix), -1)
    predictions = predictions[:, targets.stacked_elements]
    require_close(predictions, expected, targets)
    return predictions


def require_close(actual: Array, expected: Array, targets: Targets) -> None:
    """Compare predictions with AutoGluon's.

    Raises:
        ModelInvalidError: They differ by more than the tolerance.
    """
    expected = expected.reshape(len(expected), -1)
    scale = float(np.abs(expected).max()) if targets.class_positions is None else 1.0
    difference = measure_error(expected.astype(np.float64), actual, CONVERTED_TABULAR.relative, scale)
    if difference > CONVERTED_TABULAR.relative or np.isnan(actual).any():
        raise ModelInvalidError(f"its converted form differs from AutoGluon by {difference:.1e}")
