"""Limits the memory that the resize-and-crop graphs of `ensemblectl init` need for narrow images.

Such a graph resizes the shorter side to a fixed length in FP32, and then keeps the center. A line of 1024 x 1 pixels
would grow to 262,144 x 256. Manifests pin their graphs by digest, so the images are trimmed before the graph runs.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np

from ensemble_runtime.models.backends.base import Array

_MAX_GRAPH_BYTES = 2**13
_CROP_CONSTANTS = {"shortest", "kept", "plane"}
_MIN_KEPT_RATIO = 12
"""The aspect ratio that trimming leaves at least. The crop then moves by less than a twentieth of a pixel."""


def is_center_crop_graph(path: Path) -> bool:
    """Return whether a valid ONNX file is a graph of `init` that resizes the shorter side and crops the center."""
    if path.stat().st_size > _MAX_GRAPH_BYTES:
        return False
    from ensemble_runtime.models.backends.onnx.graph import read_graph

    graph = read_graph(path).graph
    constants = {tensor.name for tensor in graph.initializer}
    return bool(graph.name == "image" and constants >= _CROP_CONSTANTS)


def trim_narrow_images(images: Array) -> Array:
    """Remove both ends of images, (rows, height, width, channels), whose aspect ratio is 16 or more."""
    shorter, longer = sorted(images.shape[1:3])
    # An even multiple of the shorter side becomes an even number of resized pixels, so the crop's offset rounds alike.
    unit = 2 * shorter
    margin = (longer - _MIN_KEPT_RATIO * shorter) // (2 * unit) * unit
    if margin <= 0:
        return images
    is_tall = images.shape[1] == longer
    return np.ascontiguousarray(images[:, margin:-margin] if is_tall else images[:, :, margin:-margin])
