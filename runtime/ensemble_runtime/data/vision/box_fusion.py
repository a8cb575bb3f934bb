"""Weighted boxes fusion, for the boxes of several members or of several flips; see `combine.rules.boxes`."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.util.boxes import CLASS, SCORE, Array, BoxIndex

DEFAULT_IOU_THRESHOLD = 0.55


def fuse_boxes(boxes: Array, shares: Array, threshold: float) -> Array:
    """Fuse a non-empty result of `sort_boxes`. `shares` has the weight of each source, relative to the largest."""
    terms = np.vstack((boxes[:, :SCORE].T * boxes[:, SCORE], boxes[:, SCORE]))
    clusters = _cluster(boxes, terms, threshold)
    counts = np.bincount(clusters)
    first = counts.nonzero()[0]
    sums, counts = np.array([np.bincount(clusters, term)[first] for term in terms]), counts[first]
    scores = sums[SCORE] / counts * np.minimum(counts, len(shares)) / shares.sum()
    fused: Array = np.vstack((sums[:SCORE] / sums[SCORE], scores, boxes[first, CLASS])).T
    order: Array = np.argsort(-scores, kind="stable")
    return fused[order]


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
