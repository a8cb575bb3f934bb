"""A library-independent form of decision trees, from which engines are built."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from ensemble_runtime.backends.base import Array

Transform = Callable[[Array], Array]
"""Maps a matrix to another with as many rows."""


def identity(values: Array) -> Array:
    """Return the values unchanged."""
    return values


@dataclass(frozen=True)
class Tree:
    """A binary tree with one array entry per node. Node 0 is the root, and a leaf has no children (-1)."""

    left: Array
    right: Array
    feature: Array
    threshold: Array
    """A row goes left if its feature is at most this value."""
    missing_left: Array
    """Whether NaN goes left."""
    value: Array
    """The score of a leaf, of shape (nodes, scores)."""
    target: int = 0
    """The first of the forest's scores to which `value` is added."""
    categories: Mapping[int, Sequence[int]] = field(default_factory=dict)
    """For each categorical split, by node, the category codes that go left."""

    def check(self, features: int) -> None:
        """Check the indices that the libraries follow without a bounds check.

        Raises:
            ValueError: A node has several parents, or a child or a feature does not exist.
        """
        splits = self.left != -1
        children, used = np.concatenate((self.left[splits], self.right[splits])), self.feature[splits]
        if ((children < 1) | (children >= len(self.left))).any() or len(np.unique(children)) < len(children):
            raise ValueError("the nodes of a tree do not form a tree")
        if ((used < 0) | (used >= features)).any():
            raise ValueError("a tree splits on a feature that does not exist")


@dataclass(frozen=True)
class Forest:
    """A model that computes ``link(base + the sum of the trees' scores)``."""

    trees: Sequence[Tree]
    base: Array
    """The initial value of each score."""
    link: Transform | None
    """None if the trees and a known function do not determine the prediction."""
    to_code: Transform = np.trunc
    """Rounds the value of a categorical feature to its code."""

    def has_float64_thresholds(self) -> bool:
        """Return whether the trees were trained on values that FP32 cannot hold.

        A threshold is the midpoint of two training values, so those of FP32 values end in many zero bits. LightGBM adds
        1 to the last bit, and writes 1e300 for infinity.
        """
        thresholds = np.concatenate([np.zeros(0), *(tree.threshold[tree.left >= 0] for tree in self.trees)])
        thresholds = np.abs(thresholds[np.abs(thresholds) < np.finfo(np.float32).max])
        return bool((((thresholds.view(np.int64) + 1) & 0xFFF) > 2).any() or (thresholds > 2**24).any())


def sigmoid(scores: Array) -> Array:
    """Return the logistic function."""
    probabilities: Array = 1 / (1 + np.exp(np.minimum(-scores, 80)))
    return probabilities


def softmax(scores: Array) -> Array:
    """Return the softmax of each row."""
    exponentials: Array = np.exp(scores - scores.max(axis=1, keepdims=True))
    exponentials /= exponentials.sum(axis=1, keepdims=True)
    return exponentials
