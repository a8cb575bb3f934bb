"""The engine that evaluates decision trees for many rows at once, with one bit per row.

Walking a tree costs a mispredicted branch at almost every other node. This engine has no branches. It computes the set
of rows that satisfy each distinct split, and passes sets down all trees, one level at a time: a left child gets the
intersection of its parent's set and the split's. The sets of the leaves then give the binary digits of each row's leaf
number. The cost grows with the number of nodes, so it suits boosted trees and batches of dozens of rows or more.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.trees.forest import Transform
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.trees.nodes import Nodes, TreeEngine, match_categories

_MAX_LEAVES = 256
"""A leaf number is one byte."""
_BLOCK_ROWS = 256
"""Rows per pass, so that the sets stay in the CPU's cache."""
_ALL_ROWS = np.iinfo(np.uint64).max


class BitmaskTreeEngine(TreeEngine):
    """Evaluates trees of up to 256 leaves, with one score per leaf."""

    priority = 20

    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform | None:
        """See `TreeEngine.compile`."""
        is_supported = nodes.value.shape[1] == 1 and np.bincount(nodes.tree[nodes.is_leaf]).max() <= _MAX_LEAVES
        return BitmaskForest(nodes).add_up if is_supported else None


class BitmaskForest:
    """A forest as index arrays into two tables of row sets: that of the splits, and that of the nodes."""

    def __init__(self, nodes: Nodes) -> None:
        """Lay out the tables."""
        self._match_categories = partial(match_categories, nodes.tables, nodes.forest.to_code)
        splits, trees = self._number_splits(nodes), len(nodes.roots)
        # The node table has an empty set, the roots, and for each level the left and then the right children.
        slots, level, end = np.zeros(len(nodes.tree), np.intp), nodes.roots, 1 + trees
        slots[level] = np.arange(1, end)
        self._levels: list[tuple[Array, Array]] = []
        while len(parents := level[~nodes.is_leaf[level]]):
            self._levels.append((slots[parents], splits[parents]))
            level = np.concatenate((nodes.left[parents], nodes.right[parents]))
            slots[level], end = np.arange(end, end + len(level)), end + len(level)
        self._slot_count = end
        leaves = np.flatnonzero(nodes.is_leaf)
        owners = nodes.tree[leaves]
        numbers = np.arange(len(leaves)) - np.searchsorted(owners, owners)
        self._digits = max(1, int(numbers.max()).bit_length())
        self._leaf_slots = np.zeros((1 << self._digits, trees), np.intp)
        self._leaf_slots[numbers, owners] = slots[leaves]
        self._values = np.zeros(trees << self._digits, np.float32)
        self._values[(owners << self._digits) + numbers] = nodes.value[leaves, 0]
        self._offsets = (np.arange(trees) << self._digits)[:, None]
        targets = [tree.target for tree in nodes.forest.trees]
        self._targets = np.equal.outer(np.arange(len(nodes.forest.base)), targets).astype(np.float32)

    def _number_splits(self, nodes: Nodes) -> Array:
        """Return each node's entry in the split table.

        The table has the distinct thresholds, the same again for splits that send NaN left, and the categorical splits.
        """
        self._thresholds = nodes.list_thresholds()
        starts = np.cumsum([0, *map(len, self._thresholds)])
        self._features = np.repeat(np.arange(nodes.width), np.diff(starts))
        splits: Array = 2 * starts[-1] + nodes.feature - nodes.width
        for feature, own in enumerate(self._thresholds):
            users = np.flatnonzero(nodes.feature == feature)
            ranks = np.searchsorted(own, nodes.threshold[users])
            splits[users] = starts[feature] + ranks + starts[-1] * nodes.missing_left[users]
        return splits

    def add_up(self, matrix: Array) -> Array:
        """Return the sums of the scores of each row's leaves, as (rows, scores)."""
        blocks = [self._add_up_block(matrix[i : i + _BLOCK_ROWS]) for i in range(0, len(matrix), _BLOCK_ROWS)]
        return np.concatenate(blocks)

    def _add_up_block(self, matrix: Array) -> Array:
        rows, words = len(matrix), -(-len(matrix) // 64)
        columns = np.zeros((matrix.shape[1], 64 * words), matrix.dtype)
        columns[:, :rows] = matrix.T
        splits = self._evaluate_splits(columns)
        sets = np.empty((self._slot_count, words), np.uint64)
        end = 1 + len(self._offsets)
        sets[0], sets[1:end] = 0, _ALL_ROWS
        for parents, own in self._levels:
            count = len(parents)
            reached, left = sets.take(parents, axis=0), sets[end : end + count]
            np.bitwise_and(reached, splits.take(own, axis=0), out=left)
            np.bitwise_xor(reached, left, out=sets[end + count : end + 2 * count])
            end += 2 * count
        leaves = sets.take(self._leaf_slots, axis=0)
        numbers = np.zeros((len(self._offsets), 8 * words), np.uint64)  # eight leaf numbers each
        for digit in reversed(range(self._digits)):
            lower, upper = leaves[: 1 << digit], leaves[1 << digit : 2 << digit]
            numbers <<= np.uint64(1)
            numbers |= np.unpackbits(np.bitwise_or.reduce(upper).view(np.uint8)).view(np.uint64).reshape(numbers.shape)
            lower |= upper
        scores: Array = self._targets @ self._values.take(numbers.view(np.uint8)[:, :rows] + self._offsets)
        return scores.T

    def _evaluate_splits(self, columns: Array) -> Array:
        """Return the split table for a (features, rows) array.

        The rows at or below a threshold are the first k in the order of its feature, so only those sets are computed.
        """
        width, rows = columns.shape
        missing = np.isnan(columns)
        filled = np.where(missing, np.inf, columns) if (has_missing := missing.any()) else columns
        order, ordered = filled.argsort(axis=1), np.sort(filled, axis=1)
        prefixes = np.zeros((rows + 1, width, rows // 64), np.uint64)
        np.bitwise_or.accumulate(_SINGLE_ROWS[:rows, : rows // 64].take(order.T, axis=0), out=prefixes[1:])
        counts = np.concatenate(
            [x.searchsorted(own, "right") for x, own in zip(ordered, self._thresholds, strict=True)]
        )
        numeric = with_missing = prefixes.reshape(-1, rows // 64).take(counts * width + self._features, axis=0)
        if has_missing:
            gaps = _pack(missing).take(self._features, axis=0)
            numeric, with_missing = numeric & ~gaps, numeric | gaps
        return np.concatenate((numeric, with_missing, *map(_pack, self._match_categories(columns.T))))


def _pack(flags: Array) -> Array:
    """Pack each row of booleans into 64-bit words."""
    return np.packbits(flags).view(np.uint64).reshape(len(flags), flags.shape[1] // 64)


_SINGLE_ROWS = _pack(np.eye(_BLOCK_ROWS, dtype=bool))
