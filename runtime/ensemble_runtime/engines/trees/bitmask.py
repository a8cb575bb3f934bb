"""The engine that evaluates decision trees for many rows at once, with one bit per row.

Walking a tree costs a mispredicted branch at almost every other node. This engine has no branches. It computes the set
of rows that satisfy each distinct split, and passes sets down all trees, one level at a time: a left child gets the
intersection of its parent's set and the split's. The sets of the leaves then give the binary digits of each row's leaf
number. The cost grows with the number of nodes, so it suits boosted trees and batches of dozens of rows or more.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.trees.model import Transform
from ensemble_runtime.engines.base import ModelTarget
from ensemble_runtime.engines.trees.nodes import Nodes, TreeEngine, match_categories

_MAX_DIGITS = 8
"""A leaf number is one byte."""
_BLOCK_ROWS = 256
"""Rows per pass, so that the sets stay in the CPU's cache."""
_ALL_ROWS = np.iinfo(np.uint64).max


class BitmaskTreeEngine(TreeEngine):
    """Evaluates trees of up to 256 leaves, with one score per leaf."""

    priority = 20

    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform | None:
        is_supported = nodes.value.shape[1] == 1 and np.bincount(nodes.tree[nodes.is_leaf]).max() <= 1 << _MAX_DIGITS
        return BitmaskForest(nodes).add_up if is_supported else None


class _SparseLayout:
    """Passes row sets down trees of any shape. Each node has a slot in one table."""

    def __init__(self, nodes: Nodes, splits: Array, levels: Sequence[Array]) -> None:
        order = np.concatenate(levels)
        slots = np.zeros(len(nodes.tree), np.intp)  # slot 0 is the empty set
        slots[order], self._slot_count = 1 + np.arange(len(order)), 1 + len(order)
        self._levels = [(slots[x], splits[x]) for x in (level[~nodes.is_leaf[level]] for level in levels[:-1])]
        leaves = np.flatnonzero(nodes.is_leaf)
        numbers = np.arange(len(leaves)) - np.searchsorted(nodes.tree[leaves], nodes.tree[leaves])
        self.leaves = np.zeros((1 << int(numbers.max()).bit_length(), len(nodes.roots)), np.intp)
        """The node for each leaf number and tree."""
        self._leaf_slots = self.leaves.copy()
        self.leaves[numbers, nodes.tree[leaves]], self._leaf_slots[numbers, nodes.tree[leaves]] = leaves, slots[leaves]

    def find_digits(self, splits: Array) -> Iterator[tuple[int, Array]]:
        """Yield each binary digit of the leaf numbers, and the (n, trees, words) row sets in which it is 1."""
        sets, end = np.empty((self._slot_count, splits.shape[1]), np.uint64), 1 + self.leaves.shape[1]
        sets[0], sets[1:end] = 0, _ALL_ROWS
        for parents, own in self._levels:
            count = len(parents)
            reached, left = sets.take(parents, axis=0), sets[end : end + count]
            np.bitwise_and(reached, splits.take(own, axis=0), out=left)
            np.bitwise_xor(reached, left, out=sets[end + count : end + 2 * count])
            end += 2 * count
        leaves = sets.take(self._leaf_slots, axis=0)
        while half := len(leaves) // 2:
            leaves, upper = leaves[:half], leaves[half:]
            yield half.bit_length() - 1, upper
            leaves |= upper


class _DenseLayout:
    """Pads nearly complete trees, such as XGBoost's. A leaf number is then the path, with a 1 for each left turn."""

    def __init__(self, nodes: Nodes, splits: Array, levels: Sequence[Array]) -> None:
        self.leaves, self._levels = nodes.roots[None], []
        for _ in levels[1:]:
            is_leaf = nodes.is_leaf[self.leaves]  # such a node takes any split, and is both of its children
            self._levels.append(np.where(is_leaf, 0, splits[self.leaves]))
            self.leaves = np.vstack([np.where(is_leaf, self.leaves, x[self.leaves]) for x in (nodes.right, nodes.left)])

    def find_digits(self, splits: Array) -> Iterator[tuple[int, Array]]:
        sets = np.empty((*self._levels[-1].shape, splits.shape[1]), np.uint64)
        sets[0] = _ALL_ROWS
        for digit, own in enumerate(self._levels):
            left, reached = splits.take(own, axis=0), sets[: len(own)]
            left &= reached
            yield digit, left
            if len(own) < len(sets):
                reached ^= left
                sets[len(own) : 2 * len(own)] = left


class BitmaskForest:
    """A forest as indices into a table that holds the set of rows that go left at each split."""

    def __init__(self, nodes: Nodes) -> None:
        """Lay out the tables."""
        self._match_categories = partial(match_categories, nodes.tables, nodes.forest.to_code)
        splits, levels = self._number_splits(nodes), nodes.list_levels()
        depth, trees = len(levels) - 1, len(nodes.roots)
        is_dense = 0 < depth <= _MAX_DIGITS and trees << depth <= 2 * nodes.is_leaf.sum()
        self._layout = (_DenseLayout if is_dense else _SparseLayout)(nodes, splits, levels)
        self._values = nodes.value[self._layout.leaves.T, 0].astype(np.float32).ravel()
        self._offsets = (np.arange(trees) * len(self._layout.leaves))[:, None]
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
        numbers = np.zeros((len(self._offsets), 8 * words), np.uint64)  # eight leaf numbers each
        for digit, sets in self._layout.find_digits(self._evaluate_splits(columns)):
            bits = np.unpackbits(np.bitwise_or.reduce(sets).view(np.uint8)).view(np.uint64)
            bits <<= np.uint64(digit)
            numbers |= bits.reshape(numbers.shape)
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
