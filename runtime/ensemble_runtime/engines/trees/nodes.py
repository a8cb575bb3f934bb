"""The nodes of all trees of a forest in flat arrays, and the base of the engines that are built from them."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import random_rows
from ensemble_runtime.backends.trees.model import Forest, TabularModel, Transform
from ensemble_runtime.engines.base import Engine, ModelTarget

_MAX_NODES = 2_000_000
"""Building an engine takes several hundred bytes per node."""
_MAX_TABLE_ENTRIES = 2**25


class Nodes:
    """A forest whose nodes are numbered consecutively, with thresholds in the dtype of the feature matrix.

    A categorical split tests one of the `match_categories` columns, which are numbered after the features.
    """

    def __init__(self, forest: Forest, width: int, dtype: np.dtype[Any]) -> None:
        """Flatten the trees for matrices of `width` columns.

        Raises:
            ValueError: The forest is too large.
        """
        self.forest, self.width, self.dtype = forest, width, dtype
        sizes = [len(tree.left) for tree in forest.trees]
        if sum(sizes) > _MAX_NODES:
            raise ValueError(f"got {sum(sizes)} nodes, expected at most {_MAX_NODES}")

        def join(name: str) -> Array:
            return np.concatenate([getattr(tree, name) for tree in forest.trees])

        self.roots = np.cumsum([0, *sizes[:-1]])
        self.tree = np.repeat(np.arange(len(sizes)), sizes)
        self.is_leaf = join("left") < 0
        self.left, self.right = (join(side) + self.roots[self.tree] for side in ("left", "right"))
        self.feature = np.where(self.is_leaf, -1, join("feature")).astype(np.intp)
        self.missing_left, self.value, exact = join("missing_left"), join("value"), join("threshold")
        with np.errstate(over="ignore"):
            rounded = exact.astype(dtype)
        self.threshold = np.where(rounded > exact, np.nextafter(rounded, dtype.type(-np.inf)), rounded)
        self.tables: dict[int, Array] = {}
        """For each categorical feature, whether a code goes left in each of its splits, as (splits, codes).

        The last two codes stand for unknown and for missing values.
        """
        self._tabulate_categories()

    def _tabulate_categories(self) -> None:
        splits: dict[int, dict[tuple[bool, tuple[int, ...]], list[int]]] = {}
        for root, tree in zip(self.roots, self.forest.trees, strict=True):
            for node, codes in tree.categories.items():
                key = bool(tree.missing_left[node]), tuple(codes)
                splits.setdefault(int(tree.feature[node]), {}).setdefault(key, []).append(root + node)
        column, entries = self.width, 0
        for feature, own in splits.items():
            shape = len(own), 3 + max(max(codes, default=0) for _, codes in own)
            if (entries := entries + shape[0] * shape[1]) > _MAX_TABLE_ENTRIES:
                raise ValueError("the categorical splits are too large to tabulate")
            table = self.tables[feature] = np.zeros(shape, bool)
            for row, ((missing_left, known), nodes) in zip(table, own.items(), strict=True):
                row[list(known)], row[-1] = True, missing_left
                self.feature[nodes], column = column, column + 1

    def list_thresholds(self) -> list[Array]:
        """Return the distinct thresholds of each feature, in ascending order."""
        order = np.argsort(self.feature, kind="stable")
        parts = np.split(self.threshold[order], np.searchsorted(self.feature[order], np.arange(self.width + 1)))
        return [np.unique(part) for part in parts[1:-1]]


def match_categories(tables: Mapping[int, Array], to_code: Transform, matrix: Array) -> list[Array]:
    """Return whether each row goes left in each split of `Nodes.tables`, as a (splits, rows) array for each feature."""
    matches = []
    for feature, table in tables.items():
        codes = to_code(matrix[:, feature])
        codes = np.where((codes >= 0) & (codes < table.shape[1] - 2), codes, np.where(np.isnan(codes), -1, -2))
        matches.append(table.take(codes.astype(np.intp), axis=1))
    return matches


def flatten_forest(target: ModelTarget) -> Nodes | None:
    """Return the nodes of a member's model, or None if it is not a plain sum of trees. Engines share the result."""
    if "nodes" not in target.scratch:
        model = target.model
        assert isinstance(model, TabularModel) and model.estimator.read_forest is not None
        forest, random = model.estimator.read_forest(), np.random.default_rng(0)
        matrix = model.encode([random_rows(spec, 1, 1, random) for spec in target.inputs])
        is_supported = forest.link is not None and forest.trees
        target.scratch["nodes"] = Nodes(forest, matrix.shape[1], matrix.dtype) if is_supported else None
    nodes: Nodes | None = target.scratch["nodes"]
    return nodes


class TreeEngine(Engine[ModelTarget, Model]):
    """Replaces the library's evaluation of the trees. Column mapping and preprocessing stay as they are."""

    max_time_ratio = 0.95

    def applies(self, target: ModelTarget) -> bool:
        """See `Engine.applies`."""
        return isinstance(target.model, TabularModel) and target.model.estimator.read_forest is not None

    def build(self, target: ModelTarget) -> Model | None:
        """See `Engine.build`."""
        assert isinstance(target.model, TabularModel)
        nodes = flatten_forest(target)
        if nodes is None or (link := nodes.forest.link) is None or (add_up := self.compile(nodes, target)) is None:
            return None
        base = nodes.forest.base
        return target.model.with_predictor(lambda matrix: link(add_up(matrix) + base))

    @abstractmethod
    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform | None:
        """Return a function from a feature matrix to the sums of its leaves' scores, or None if it is unsupported."""
