"""The anomaly detectors of breadth.py. This module imports little, so that the peer's memory is that of PyOD."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

PYOD = "pyod==3.6.10"


def to_row(record: dict[str, Any]) -> NDArray[np.float64]:
    """Return the numbers of a record as one row."""
    return np.array([[record[name] for name in sorted(record)]])


@dataclass(frozen=True)
class Detectors:
    """The mean of some anomaly scores."""

    detectors: Sequence[Any]

    def list_save_arguments(self) -> dict[str, Any]:
        """Return the keywords of `save`."""
        scorers = [(detector.decision_function, to_row) for detector in self.detectors]
        return {"members": {f"detector-{index}": scorer for index, scorer in enumerate(scorers)}}

    def predict(self, records: Sequence[dict[str, Any]], *, catboost_threads: int = -1) -> list[Any]:
        """Loop over the function, and call each detector once."""
        rows = np.concatenate(list(map(to_row, records)))
        return list(np.mean([detector.decision_function(rows) for detector in self.detectors], axis=0).tolist())


def fit_detectors(records: Sequence[dict[str, Any]], count: int) -> Detectors:
    """Fit nearest-neighbor detectors with 10, 20, 30 and more neighbors."""
    knn = import_module("pyod.models.knn")  # it is installed only while the benchmark runs
    rows = np.concatenate(list(map(to_row, records)))
    return Detectors([knn.KNN(n_neighbors=10 * (index + 1)).fit(rows) for index in range(count)])
