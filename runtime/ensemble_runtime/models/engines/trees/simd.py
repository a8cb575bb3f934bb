"""The tables of the kernel that evaluates trees for blocks of rows with vector instructions; see `kernel`."""

from __future__ import annotations

import ctypes
import math
from typing import NamedTuple

import numpy as np

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.trees.compiler import Kernel
from ensemble_runtime.models.engines.trees.nodes import Nodes

_BLOCK_ROWS = 64
_GROUP_TREES = 4
"""These trees advance together, because each split has to wait for the previous one of its tree."""
_MAX_LEAVES = 256
"""A leaf number is one byte."""
_LOWEST_BIN, _HIGHEST_BIN = -128, 127
"""Bins are signed, because SSE2 and AVX2 cannot compare unsigned bytes."""
_BIN_THRESHOLDS = _HIGHEST_BIN - _LOWEST_BIN
_BIN_CATEGORICAL_SPLITS = 7
"""Each has one bit of a bin, other than the sign."""
_ALL_BITS = -1
_WORD_BINS = 4
"""The kernel looks up this many bins of a row at once."""
_MAX_TABLE_BYTES = 2**25
_MAX_TILE_BLOCKS = 4
_TILE_BYTES = 2**19
"""The most bytes of bins that are kept at once, so that they stay in the CPU's cache."""
_BIN_COST = 3
"""Writing a bin takes as long as this many splits."""


class UnsupportedForestError(Exception):
    """A forest does not fit the kernel's bytes or tables."""


class _Sizes(NamedTuple):
    columns: int
    scores: int
    leaf_width: int
    features: int
    groups: int
    row_bins: int
    tile_rows: int


class _FeatureLayout(NamedTuple):
    """The positions of one feature's bins in the kernel's tables."""

    column: int
    bins: int
    first_entry: int
    """The start of its part of the table, which has the shape (words, codes)."""
    first_threshold: int
    """A categorical feature has one threshold, which is the lowest value of its first category."""
    codes: int
    """0 stands for a missing value. The ranks follow, or else an unknown category and the known ones."""
    is_categorical: bool


class _BinTable:
    """Expresses each split of a forest as `bin & mask > limit`, which holds for the rows that go right."""

    def __init__(self, nodes: Nodes) -> None:
        self.features: list[_FeatureLayout] = []
        self.thresholds: list[float] = []
        self.entries = bytearray()
        self.row_bins = 0
        self.node_bins = np.zeros(len(nodes.feature), np.intp)
        self.node_masks = np.full(len(nodes.feature), _ALL_BITS)
        self.node_limits = np.zeros(len(nodes.feature), np.intp)
        self._add_numeric_splits(nodes)
        self._add_categorical_splits(nodes)

    def _add_numeric_splits(self, nodes: Nodes) -> None:
        """Give a feature one bin for each range of its thresholds, and for each side that missing values take."""
        for column, users in enumerate(nodes.list_numeric_splits()):
            if not len(users):
                continue
            thresholds, ranks = np.unique(nodes.threshold[users], return_inverse=True)
            ranges, offsets = np.divmod(ranks, _BIN_THRESHOLDS)
            keys, positions = np.unique(2 * ranges + nodes.missing_left[users], return_inverse=True)
            self._require_capacity(len(thresholds) * len(keys))

            first_ranks = keys // 2 * _BIN_THRESHOLDS
            present = _LOWEST_BIN + (np.arange(len(thresholds) + 1)[:, None] - first_ranks).clip(0, _BIN_THRESHOLDS)
            missing = np.where(keys % 2, _LOWEST_BIN, _HIGHEST_BIN)
            entries = np.vstack((missing, present))
            first_bin = self._add_feature(column, thresholds.tolist(), entries, is_categorical=False)
            self.node_bins[users] = first_bin + positions
            self.node_limits[users] = _LOWEST_BIN + offsets

    def _add_categorical_splits(self, nodes: Nodes) -> None:
        bins: list[int] = []
        masks: list[int] = []
        for column, goes_left in nodes.list_category_patterns():
            codes, splits = goes_left.shape
            padded = np.pad(~goes_left, ((0, 0), (0, -splits % _BIN_CATEGORICAL_SPLITS)))
            entries = np.packbits(padded.reshape(codes, -1, _BIN_CATEGORICAL_SPLITS), axis=2, bitorder="little")
            first_bin = self._add_feature(column, [nodes.lowest_category], entries[:, :, 0], is_categorical=True)
            positions, bits = np.divmod(np.arange(splits), _BIN_CATEGORICAL_SPLITS)
            bins += (first_bin + positions).tolist()
            masks += (1 << bits).tolist()
        is_categorical = nodes.feature >= nodes.width
        distinct = nodes.feature[is_categorical] - nodes.width
        self.node_bins[is_categorical] = np.array(bins)[distinct]
        self.node_masks[is_categorical] = np.array(masks)[distinct]

    def _require_capacity(self, further_bytes: int) -> None:
        if len(self.entries) + further_bytes > _MAX_TABLE_BYTES:
            raise UnsupportedForestError("its features have too many thresholds")

    def _add_feature(self, column: int, thresholds: list[float], entries: Array, *, is_categorical: bool) -> int:
        """Append a feature whose entries have the shape (codes, bins), and return the position of its first bin."""
        codes, bins = entries.shape
        first_entry = len(self.entries) // _WORD_BINS
        layout = _FeatureLayout(column, bins, first_entry, len(self.thresholds), codes, is_categorical)
        self.features.append(layout)
        self.thresholds += thresholds
        padded = np.zeros((codes, bins + -bins % _WORD_BINS), np.int8)
        padded[:, :bins] = entries
        self.entries += padded.view("<u4").T.tobytes()

        first_bin = self.row_bins
        self.row_bins += bins
        return first_bin


def _number_leaves(nodes: Nodes) -> Array:
    """Return each node's leaf number. A left child keeps its parent's, and a right child gets its tree's next one."""
    levels = [level[~nodes.is_leaf[level]] for level in nodes.list_levels()]
    parents = np.concatenate(levels)
    parents = parents[np.argsort(nodes.tree[parents], kind="stable")]
    trees = nodes.tree[parents]
    numbers = np.full(len(nodes.tree), -1)  # XGBoost keeps pruned nodes, which no row reaches
    numbers[nodes.roots] = 0
    numbers[nodes.right[parents]] = 1 + np.arange(len(parents)) - np.searchsorted(trees, trees)
    for level in levels:
        numbers[nodes.left[level]] = numbers[level]
    return numbers


class _Groups:
    """Groups trees of one score and of similar size. A group has one step for each leaf of its largest tree."""

    def __init__(self, targets: Array, leaf_counts: Array) -> None:
        self.layouts: list[tuple[int, int, int]] = []
        """The first step, the number of steps and the score of each group."""
        self.steps = 0
        self.tree_groups = np.zeros(len(targets), np.intp)
        self.tree_places = np.zeros(len(targets), np.intp)
        for target in np.unique(targets):
            trees = np.flatnonzero(targets == target)
            trees = trees[np.argsort(-leaf_counts[trees], kind="stable")]
            groups, self.tree_places[trees] = np.divmod(np.arange(len(trees)), _GROUP_TREES)
            self.tree_groups[trees] = len(self.layouts) + groups
            for steps in leaf_counts[trees[::_GROUP_TREES]].tolist():
                self.layouts.append((self.steps, steps, target))
                self.steps += steps

    def locate(self, trees: Array) -> tuple[Array, Array, Array]:
        """Return the first step and the number of steps of each tree's group, and the tree's place in it."""
        first_steps, steps, _ = np.array(self.layouts).T
        return first_steps[self.tree_groups[trees]], steps[self.tree_groups[trees]], self.tree_places[trees]


def _tabulate_splits(nodes: Nodes, numbers: Array, groups: _Groups, bins: _BinTable) -> Array:
    """Return the offset of the bin, the mask, the limit and the leaf of each split, as (steps, trees of a group, 4).

    Step k of a tree creates its leaf k. Unused steps are all zeros, and move no row.
    """
    parents = np.flatnonzero(~nodes.is_leaf & (numbers >= 0))
    fields = np.column_stack((bins.node_masks[parents], bins.node_limits[parents], numbers[parents]))
    # x86 loads a word into all lanes at no further cost, but needs a shuffle for a byte.
    repeated = fields.astype(np.uint8) * np.uint32(0x01010101)
    first_steps, _, places = groups.locate(nodes.tree[parents])
    splits = np.zeros((groups.steps, _GROUP_TREES, 4), np.uint32)
    steps = first_steps + numbers[nodes.right[parents]]
    splits[steps, places] = np.column_stack((bins.node_bins[parents] * _BLOCK_ROWS, repeated))
    return splits


def _tabulate_values(nodes: Nodes, numbers: Array, groups: _Groups) -> Array:
    """Return the values of the leaves. Those of a group have the shape (scores of a leaf, trees, steps)."""
    leaves = np.flatnonzero(nodes.is_leaf & (numbers >= 0))
    leaf_width = nodes.value.shape[1]
    first_steps, steps, places = groups.locate(nodes.tree[leaves])
    values = np.zeros(groups.steps * leaf_width * _GROUP_TREES)
    for score in range(leaf_width):
        starts = (first_steps * leaf_width + score * steps) * _GROUP_TREES
        values[starts + places * steps + numbers[leaves]] = nodes.value[leaves, score]
    return values


def _allocate_vectors(count: int) -> Array:
    """Return zeroed vectors of one byte for each row of a block, aligned to their size."""
    memory = np.zeros((count + 1) * _BLOCK_ROWS, np.uint8)
    start = -memory.ctypes.data % _BLOCK_ROWS
    return memory[start : start + count * _BLOCK_ROWS]


class SimdForest:
    """A forest in the kernel's layout. All its indices derive from those that `Nodes` has checked."""

    def __init__(self, nodes: Nodes, kernel: Kernel) -> None:
        """Lay out the tables.

        Raises:
            UnsupportedForestError: A tree has too many leaves, or a feature has tens of thousands of thresholds.
        """
        leaf_counts = np.bincount(nodes.tree[nodes.is_leaf])
        if leaf_counts.max() > _MAX_LEAVES:
            raise UnsupportedForestError(f"a tree has {leaf_counts.max()} leaves, more than {_MAX_LEAVES}")
        numbers = _number_leaves(nodes)
        bins = _BinTable(nodes)
        groups = _Groups(np.array([tree.target for tree in nodes.forest.trees]), leaf_counts)
        row_bins = max(1, bins.row_bins)  # an unused step reads the first bin
        tile_blocks = int(np.clip(_TILE_BYTES // (row_bins * _BLOCK_ROWS), 1, _MAX_TILE_BLOCKS))
        sizes = _Sizes(
            columns=nodes.width,
            scores=len(nodes.forest.base),
            leaf_width=nodes.value.shape[1],
            features=len(bins.features),
            groups=len(groups.layouts),
            row_bins=row_bins,
            tile_rows=tile_blocks * _BLOCK_ROWS,
        )
        # In the order of the kernel's parameters.
        self._tables: dict[str, Array] = {
            "sizes": np.array(sizes, np.int64),
            "features": np.array(bins.features, np.int64),
            "thresholds": np.array(bins.thresholds, np.float64),
            "table": np.frombuffer(bins.entries, "<u4").astype(np.uint32),
            "groups": np.array(groups.layouts, np.int64),
            "splits": _tabulate_splits(nodes, numbers, groups, bins),
            "values": _tabulate_values(nodes, numbers, groups),
            "column": np.zeros(_BLOCK_ROWS, np.float64),
            "codes": np.zeros(_BLOCK_ROWS, np.int64),
            "words": np.zeros(_BLOCK_ROWS, np.uint32),
            "bins": _allocate_vectors(tile_blocks * row_bins),
            "leaves": _allocate_vectors(_GROUP_TREES),
        }
        self._pointers = [ctypes.c_void_p(table.ctypes.data) for table in self._tables.values()]
        self._kernel = kernel
        self._block_cost = (groups.steps * _GROUP_TREES + row_bins * _BIN_COST) * kernel.instruction_set.split_cost

    def estimate_cost(self, rows: int) -> float:
        """Return the time of a batch, in steps of the walk. A block takes nearly as long for one row as for all."""
        return math.ceil(rows / _BLOCK_ROWS) * self._block_cost

    def add_leaves(self, features: bytes, scores: ctypes.Array[ctypes.c_char], rows: int) -> None:
        """See `walk.WalkedForest.add_leaves`."""
        self._kernel.add_leaves_simd(features, scores, rows, *self._pointers)
