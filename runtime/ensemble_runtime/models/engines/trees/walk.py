"""The tables of the kernel that walks decision trees for one row at a time; see `kernel`."""

from __future__ import annotations

import ctypes
from typing import NamedTuple

import numpy as np

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.trees.compiler import Kernel
from ensemble_runtime.models.engines.trees.nodes import Nodes

_WORD_BITS = 32
_BLOCK_TREES = 64
_TILE_BYTES = 2**19
"""The most bytes of split bits that are kept at once, so that they stay in the CPU's cache."""


class _Sizes(NamedTuple):
    columns: int
    scores: int
    leaf_width: int
    features: int
    blocks: int
    row_words: int
    tile_rows: int
    median_depth: int
    max_depth: int


class _FeatureLayout(NamedTuple):
    """Where the kernel finds the splits of one feature."""

    column: int
    words: int
    """The number of words that hold its bits."""
    first_pattern: int
    """The start of its bits for a missing value. Those for an unknown category and for each code follow."""
    first_threshold: int
    threshold_count: int
    """A categorical feature has one threshold, which is the lowest value with the code 0."""
    code_count: int
    """0 for a numeric feature."""


class _SplitTable:
    """Gives each distinct split of a forest one bit. The first word is reserved for the leaves."""

    def __init__(self, nodes: Nodes) -> None:
        self.features: list[_FeatureLayout] = []
        self.thresholds: list[float] = []
        self.patterns: list[int] = []
        self.row_words = 1
        self.node_bits = np.zeros(len(nodes.feature), np.uint32)
        self._add_numeric_splits(nodes)
        self._add_categorical_splits(nodes)

    def _add_numeric_splits(self, nodes: Nodes) -> None:
        for column, users in enumerate(nodes.list_numeric_splits()):
            if not len(users):
                continue
            thresholds, ranks = np.unique(nodes.threshold[users], return_inverse=True)
            # Splits at one threshold differ if they send missing values to different sides.
            keys, positions = np.unique(2 * ranks + nodes.missing_left[users], return_inverse=True)
            missing_left = keys % 2 == 1
            first_bit = self._add_feature(column, thresholds[keys // 2].tolist(), missing_left[None], code_count=0)
            self.node_bits[users] = first_bit + positions

    def _add_categorical_splits(self, nodes: Nodes) -> None:
        bits: list[int] = []
        for column, goes_left in nodes.list_category_patterns():
            codes, splits = goes_left.shape
            first_bit = self._add_feature(column, [nodes.lowest_category], goes_left, code_count=codes - 2)
            bits += range(first_bit, first_bit + splits)
        is_categorical = nodes.feature >= nodes.width
        self.node_bits[is_categorical] = np.array(bits)[nodes.feature[is_categorical] - nodes.width]

    def _add_feature(self, column: int, thresholds: list[float], goes_left: Array, code_count: int) -> int:
        """Append a feature whose patterns have the shape (patterns, splits), and return the bit of its first split."""
        splits = goes_left.shape[1]
        words = splits // _WORD_BITS + 1  # the kernel also writes the word of the bit after the last
        layout = _FeatureLayout(column, words, len(self.patterns), len(self.thresholds), len(thresholds), code_count)
        self.features.append(layout)
        self.thresholds += thresholds

        goes_right = np.zeros((len(goes_left), words * _WORD_BITS), bool)
        goes_right[:, :splits] = ~goes_left
        self.patterns += np.packbits(goes_right, bitorder="little").view("<u4").tolist()

        first_bit = self.row_words * _WORD_BITS
        self.row_words += words
        return first_bit


def _list_blocks(targets: Array) -> list[tuple[int, int, int]]:
    """Return the first tree, the number of trees and the score of each block, given the trees' ascending scores."""
    blocks = []
    for target in np.unique(targets):
        trees = np.flatnonzero(targets == target)
        for block in np.array_split(trees, -(-len(trees) // _BLOCK_TREES)):
            blocks.append((block[0], len(block), target))
    return blocks


def _find_median_depth(nodes: Nodes) -> int:
    leaves = np.cumsum([nodes.is_leaf[level].sum() for level in nodes.list_levels()])
    return int(np.searchsorted(leaves, leaves[-1] / 2))


def _order_nodes(nodes: Nodes, roots: Array) -> tuple[Array, Array]:
    """Return the node at each position, with the roots first and siblings adjacent, and its left child's position."""
    parents = np.flatnonzero(~nodes.is_leaf)
    siblings = np.column_stack((nodes.left[parents], nodes.right[parents]))
    order = np.concatenate((roots, siblings.ravel()))
    children = np.zeros(len(nodes.left), np.intp)
    children[parents] = len(roots) + 2 * np.arange(len(parents))
    return order, np.where(nodes.is_leaf[order], np.arange(len(order)), children[order])


class WalkedForest:
    """A forest in the kernel's layout. All its indices derive from those that `Nodes` has checked."""

    def __init__(self, nodes: Nodes, kernel: Kernel) -> None:
        """Lay out the tables."""
        splits = _SplitTable(nodes)
        targets = np.array([tree.target for tree in nodes.forest.trees])
        by_target = np.argsort(targets, kind="stable")
        blocks = _list_blocks(targets[by_target])
        order, children = _order_nodes(nodes, nodes.roots[by_target])
        sizes = _Sizes(
            columns=nodes.width,
            scores=len(nodes.forest.base),
            leaf_width=nodes.value.shape[1],
            features=len(splits.features),
            blocks=len(blocks),
            row_words=splits.row_words,
            tile_rows=max(1, _TILE_BYTES * 8 // (splits.row_words * _WORD_BITS)),
            median_depth=_find_median_depth(nodes),
            max_depth=len(nodes.list_levels()) - 1,
        )
        # In the order of the kernel's parameters.
        self._tables: dict[str, Array] = {
            "sizes": np.array(sizes, np.int64),
            "features": np.array(splits.features, np.int64),
            "thresholds": np.array(splits.thresholds, np.float64),
            "patterns": np.array(splits.patterns, np.uint32),
            "blocks": np.array(blocks, np.int64),
            "nodes": np.ascontiguousarray(np.column_stack((splits.node_bits[order], children)), np.uint32),
            "values": np.ascontiguousarray(nodes.value[order], np.float64),
            "bits": np.zeros((sizes.tile_rows, splits.row_words), np.uint32),
            "active": np.zeros(_BLOCK_TREES, np.uint32),
            "leaves": np.zeros(_BLOCK_TREES, np.uint32),
        }
        self._pointers = [ctypes.c_void_p(table.ctypes.data) for table in self._tables.values()]
        self._kernel = kernel
        self._row_steps = len(targets) * sizes.median_depth

    def estimate_cost(self, rows: int) -> float:
        """Return the approximate number of steps for a batch."""
        return rows * self._row_steps

    def add_leaves(self, features: bytes, scores: ctypes.Array[ctypes.c_char], rows: int) -> None:
        """Add the values of each row's leaves to its scores. Both are FP64 matrices of the forest's widths."""
        self._kernel.add_leaves(features, scores, rows, *self._pointers)
