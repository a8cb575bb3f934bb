"""Rules for detections: weighted boxes fusion (WBF) and non-maximum suppression (NMS).

A detection is a row of x1, y1, x2, y2, score and class. Results are sorted by descending score and padded with zeros.

Both algorithms are defined as a greedy loop over the boxes in score order, which is slow in Python. Here every box
decides at once, based on the current decisions of the boxes before it, until no decision changes. A decision depends
only on earlier boxes, so that fixed point is unique and equals the result of the loop.
`benchmarks/serving/combination.py` compares this with the loop in ensemble-boxes.
"""

from __future__ import annotations

from abc import abstractmethod

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Rule
from ensemble_runtime.config.combining.rules import BUILTIN_TRAITS
from ensemble_runtime.data.vision.box_fusion import DEFAULT_IOU_THRESHOLD, fuse_boxes
from ensemble_runtime.models.combine.rules.base import Accumulator, Array, BufferedAccumulator, ElementwiseRule, Shares
from ensemble_runtime.util.boxes import SCORE, sort_boxes, suppress_overlaps


class _BoxRule(ElementwiseRule):
    """Pools the members' boxes of each image, with their scores multiplied by the members' relative weights."""

    def accumulator(self, shares: Shares) -> Accumulator:
        threshold = self.combination.iou_threshold or DEFAULT_IOU_THRESHOLD

        def reduce(values: Array, positions: NDArray[np.intp]) -> Array:
            own = shares[positions] / shares[positions].max()
            result = np.zeros(values.shape[1:], values.dtype)
            for row, out in enumerate(result):
                pooled = values[:, row].astype(np.float64)
                pooled[..., SCORE] *= own[:, None]
                if np.isnan(pooled).any():
                    out[...] = np.nan
                elif len(boxes := sort_boxes(pooled.reshape(-1, pooled.shape[-1]))):
                    merged = self.merge(boxes, own, threshold)[: len(out)]
                    out[: len(merged)] = merged
            return result

        return BufferedAccumulator(reduce)

    @abstractmethod
    def merge(self, boxes: Array, shares: Shares, threshold: float) -> Array:
        """Merge the pooled boxes of one image. Both the argument and the result are sorted by descending score."""


class NonMaximumSuppression(_BoxRule):
    """Keeps each box that no kept box of its class with a higher score overlaps, as YOLOv5's ensembles do."""

    traits = BUILTIN_TRAITS[Rule.NMS]

    def merge(self, boxes: Array, shares: Shares, threshold: float) -> Array:
        return suppress_overlaps(boxes, threshold)


class WeightedBoxesFusion(_BoxRule):
    """Averages the boxes of one object, weighted by their scores (Solovyev, Wang & Gabruseva, 2021).

    In score order, each box joins the fused box of its class that it overlaps most, or starts a new one. The fused
    score is the mean score, reduced if fewer boxes than members contribute.
    """

    traits = BUILTIN_TRAITS[Rule.WEIGHTED_BOXES_FUSION]

    def merge(self, boxes: Array, shares: Shares, threshold: float) -> Array:
        return fuse_boxes(boxes, shares, threshold)
