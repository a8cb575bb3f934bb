"""Triton's classification extension: the highest values of each row with their places and names, as text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.gateway.refusal import bad_request

_MAX_CLASSIFIED_VALUES, _MAX_CLASS_LABELS = 2**20, 2**16
"""Of an answer: more would hold up other requests."""


def top_classes(values: NDArray[Any], most: int, names: Sequence[str] = ()) -> list[list[str]]:
    """For each row up to `most` of its values as ``VALUE:PLACE``, with ``:NAME`` where classes have names.

    Raises:
        RefusedError: They are so many that other requests would wait.
    """
    if values.size > _MAX_CLASSIFIED_VALUES or len(values) * min(most, values[0].size) > _MAX_CLASS_LABELS:
        raise bad_request("classification: too many classes for one answer; ask for fewer of them, or send fewer rows")
    rows = values.reshape(len(values), -1).astype(np.float64)
    places = np.argsort(-rows, axis=1, kind="stable")[:, :most]
    return [
        [f"{row[i]:f}:{i}" + (f":{names[i]}" if names else "") for i in order]
        for row, order in zip(rows, places, strict=True)
    ]
