"""Rules for detections: weighted boxes fusion (WBF) and non-maximum suppression (NMS).

A detection is a row of x1, y1, x2, y2, score and class. Results are sorted by descending score and padded with zeros.

Both algorithms are defined as a greedy loop over the boxes in score order, which is slow in Python. Here every box
decides at once, based on the current decisions of the boxes before it, until no decision changes. A decision depends
only on earlier boxes, so that fixed point is unique and equals the result of the loop. `benchmarks/combination.py`
compares this with the loop in ensemble-boxes.
"""

from __future__ import annotations

from abc import abstractmethod

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.combine.rules.base import Accumulator, Array, BufferedAccumulator, ElementwiseRule, Shares
from ensemble_runtime.config import Rule
from ensemble_runtime.config.rules import BUILTIN_TRAITS
from ensemble_runtime.util.boxes import CLASS, SCORE, BoxIndex, sort_boxes, suppress_overlaps

DEFAULT_IOU_THRESHOLD = 0.55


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
        terms = np.vstack((boxes[:, :SCORE].T * boxes[:, SCORE], boxes[:, SCORE]))
        clusters = _cluster(boxes, terms, threshold)
        counts = np.bincount(clusters)
        first = counts.nonzero()[0]
        sums, counts = np.array([np.bincount(clusters, term)[first] for term in terms]), counts[first]
        scores = sums[SCORE] / counts * np.minimum(counts, len(shares)) / shares.sum()
        fused: Array = np.vstack((sums[:SCORE] / sums[SCORE], scores, boxes[first, CLASS])).T
        return fused[np.argsort(-scores, kind="stable")]


def _cluster(boxes: Array, terms: Array, threshold: float) -> NDArray[np.intp]:
    """Return, for each box, the first box of its cluster.

    Box i stands for the state of its cluster just after it joined. That state is visible to the boxes after i, up to
    and including the next box of the cluster.

    Args:
        boxes: (n, 6), sorted by descending score.
        terms: (5, n): the coordinates multiplied by the score, and the score.
        threshold: The IoU above which a box joins a cluster.
    """
    count, index = len(boxes), BoxIndex(boxes)
    own = clusters = np.arange(count)
    states, joiners, overlaps = index.find_overlaps(own, index.corners, threshold)
    for _ in range(count):
        best = np.zeros(count, overlaps.dtype)
        np.maximum.at(best, joiners, overlaps)
        chosen = overlaps == best[joiners]
        found = own.copy()
        np.minimum.at(found, joiners[chosen], states[chosen])
        while not np.array_equal(found, roots := found[found]):
            found = roots
        moved = (found != clusters).nonzero()[0]
        if not len(moved):
            break
        changed = np.zeros(count, np.bool_)
        changed[found[moved]] = changed[clusters[moved]] = True
        clusters = found
        stale = changed[clusters]
        members = stale.nonzero()[0]
        members = members[np.argsort(clusters[members] * count + members)]
        fused, until = _cluster_states(members, members == clusters[members], terms)
        kept = ~stale[states]
        old, new = (states, joiners, overlaps), index.find_overlaps(members, fused, threshold, until)
        states, joiners, overlaps = (np.concatenate((a[kept], b)) for a, b in zip(old, new, strict=True))
    return clusters


def _cluster_states(members: NDArray[np.intp], is_first: NDArray[np.bool_], terms: Array) -> tuple[Array, Array]:
    """Return the fused box (4, k) after each of the boxes, which are grouped by cluster, and the next box to join."""
    own = terms.take(members, axis=1)
    sums = own.cumsum(axis=1)
    starts = np.maximum.accumulate(np.where(is_first, np.arange(len(members)), 0))
    sums -= (sums - own).take(starts, axis=1)
    until = np.full(len(members), terms.shape[1])
    np.copyto(until[:-1], members[1:], where=~is_first[1:])
    return sums[:SCORE] / sums[SCORE], until
