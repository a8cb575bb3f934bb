"""Runs nnU-Net's softmax and argmax on a few voxels at a time. On a whole scan, each would copy all logits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from nnunetv2.utilities.label_handling.label_handling import LabelManager

from ensemble_runtime.programs.transforms.base import Array

_CHUNK_VALUES = 2**20


class ChunkedLabelManager:
    """Stands in for a `LabelManager`, and returns the same values."""

    def __init__(self, labels: LabelManager) -> None:
        self._labels = labels

    def __getattr__(self, name: str) -> Any:
        return getattr(self._labels, name)

    def apply_inference_nonlin(self, logits: Array) -> Any:
        """Return the FP32 probabilities of logits in the shape (heads, z, y, x), as a tensor."""
        probabilities = np.empty(logits.shape, np.float32)
        _map_voxels(self._labels.apply_inference_nonlin, logits, probabilities.reshape(len(logits), -1))
        return torch.from_numpy(probabilities)

    def convert_logits_to_segmentation(self, logits: Array) -> Array:
        """Return the label of each voxel."""
        return _compute_labels(self._labels.convert_logits_to_segmentation, logits)

    def convert_probabilities_to_segmentation(self, probabilities: Any) -> Array:
        """Return the label of each voxel, for the result of `apply_inference_nonlin`."""
        return _compute_labels(self._labels.convert_probabilities_to_segmentation, probabilities.numpy())


def _compute_labels(convert: Callable[[Array], Any], scores: Array) -> Array:
    labels = np.empty(scores.shape[1:], np.uint16)
    _map_voxels(convert, scores, labels.reshape(-1))
    return labels


def _map_voxels(function: Callable[[Array], Any], scores: Array, results: Array) -> None:
    """Fill `results`, whose last axis has all voxels."""
    flat = scores.reshape(len(scores), -1)
    step = max(1, _CHUNK_VALUES // len(scores))
    for start in range(0, flat.shape[1], step):
        chunk = slice(start, start + step)
        results[..., chunk] = np.asarray(function(flat[:, chunk]))
