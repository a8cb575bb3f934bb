"""The interface of the references that start from a photo's file."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ensemblectl.checking.verify.references.libraries.base import Array, Outputs, Predict, Reference

BOXES = "(decoded boxes)"
"""The output of a detector's reference: x1, y1, x2, y2, score and the model's class index, in the photo's pixels."""


@dataclass(frozen=True, kw_only=True)
class PhotoSubject:
    """A model's files and the user's photos. It has none of the manifest's settings, because they are under test."""

    path: Path
    format: str
    input_shape: tuple[int, ...]
    """As the file declares it, without the batch axis. It is empty if the file declares none."""
    embedded: Mapping[str, Any]
    """The metadata entries in the model file."""
    config: Mapping[str, Any]
    """The `config.json` beside the model."""
    processor: Mapping[str, Any]
    """The `preprocessor_config.json` beside the model."""
    fetch_checkpoint: Callable[[str], Path | None] | None
    """Fetches the file with the model's name and another suffix. None if the user has not allowed pickles."""
    photos: Mapping[int, Path]
    """The files, by their row in the user's data."""
    folder: Path
    """An empty temporary folder."""
    run_graph: Callable[[Path], Array] | None
    """If the member resizes photos in its `prepare` graph, returns that graph's pixels; see `adopt_rounding`."""

    def predict_each(self, predict_photo: Callable[[Path], Outputs]) -> Predict:
        """Return a function that predicts one photo at a time, because libraries pad a batch to one size."""

        def predict(rows: Array) -> Outputs:
            results = [predict_photo(self.photos[row]) for row in rows]
            return {name: np.concatenate([result[name] for result in results]) for name in results[0]}

        return predict


OpenPhotoReference = Callable[[PhotoSubject], Reference | None]
"""Loads a model in an integration's library. It returns None if the model is not of that library."""

GRAPH_ROUNDING = "the `prepare` graph rounds resized pixels differently, which `init --image any` avoids"
_BORDER_PIXELS = 2
_MAX_MEAN_LEVELS = 0.5
_MAX_OUTLIER_SHARE = 0.05
"""In five sample pictures, rounding moved up to 2% of the values by several levels, and another filter over 11%."""


def adopt_rounding(library: Array, graph: Array, level: float) -> Array:
    """Return the graph's pixels if they differ from the library's only by rounding, and otherwise the library's.

    Pillow rounds to 8 bits after each axis, and ONNX's Resize does not. They also weight the outermost pixels
    differently. Many networks amplify that beyond the tolerance of FP32.

    Args:
        library: Normalized pixels, (1, channels, height, width).
        level: The difference that one of the 256 levels of a channel makes in them.
    """
    if graph.shape != library.shape:
        return library
    inner = slice(_BORDER_PIXELS, -_BORDER_PIXELS)
    levels = np.abs(graph - library)[..., inner, inner] / level
    is_rounding = levels.mean() < _MAX_MEAN_LEVELS and (levels.round() > 1).mean() < _MAX_OUTLIER_SHARE
    return graph if is_rounding else library


def pad_boxes(boxes: Array, count: int) -> Outputs:
    """Return the boxes of one photo as a batch of one row with `count` boxes."""
    return {BOXES: np.pad(boxes, ((0, count - len(boxes)), (0, 0)))[np.newaxis]}
