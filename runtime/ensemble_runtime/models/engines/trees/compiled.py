"""The engine that evaluates decision trees in a compiled kernel: few rows by a walk, and more rows as vectors."""

from __future__ import annotations

import ctypes
import logging

import numpy as np

from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.backends.trees.model import TabularModel, Transform
from ensemble_runtime.models.engines.base import ModelTarget
from ensemble_runtime.models.engines.trees.availability import explain_missing_kernel
from ensemble_runtime.models.engines.trees.compiler import InstructionSet, has_numba, load_kernel
from ensemble_runtime.models.engines.trees.nodes import HAS_KERNEL, MIN_CACHED_BYTES, Nodes, TreeEngine
from ensemble_runtime.models.engines.trees.simd import SimdForest, UnsupportedForestError
from ensemble_runtime.models.engines.trees.walk import WalkedForest

logger = logging.getLogger(__name__)

_Buffer = ctypes.c_char * 0
"""Passes an array's address faster than `ndarray.ctypes` does."""


class NumbaTreeEngine(TreeEngine):
    """Evaluates trees of any shape, without branches that depend on the rows."""

    priority = 5

    def applies(self, target: ModelTarget) -> bool:
        return super().applies(target) and self._is_worthwhile(target) and has_numba()

    def explain_unavailable(self, target: ModelTarget) -> str | None:
        if not isinstance(target.model, TabularModel) or not self._is_worthwhile(target):
            return None
        return explain_missing_kernel(target.model.estimator)

    def _is_worthwhile(self, target: ModelTarget) -> bool:
        # The tuning of a smaller file is never postponed, so a compilation would delay the first response.
        return target.file_bytes >= MIN_CACHED_BYTES or target.member.is_engine_pinned(self.name)

    def compile(self, nodes: Nodes, target: ModelTarget) -> Transform:
        forest = CompiledForest(nodes)
        target.scratch[HAS_KERNEL] = True
        return forest.add_up


class CompiledForest:
    """Runs each batch in the kernel that is faster for its size."""

    def __init__(self, nodes: Nodes, instruction_set: InstructionSet | None = None) -> None:
        """Load the kernel, by default for this CPU's fastest instruction set, and lay out its tables."""
        kernel = load_kernel(instruction_set)
        self._columns = nodes.width
        self._scores = len(nodes.forest.base)
        self._walked = WalkedForest(nodes, kernel)
        self._simd: SimdForest | None = None
        try:
            self._simd = SimdForest(nodes, kernel)
        except UnsupportedForestError as error:
            logger.info("a forest is walked at all batch sizes, because %s", error)

    def add_up(self, matrix: Array) -> Array:
        """Return the sums of the scores of each row's leaves, as (rows, scores).

        Raises:
            ValueError: The matrix has another number of columns than the forest.
        """
        rows, columns = matrix.shape
        if columns != self._columns:
            raise ValueError(f"got {columns} features, expected {self._columns}")
        scores = np.zeros((rows, self._scores))
        features = matrix.astype(np.float64, copy=False).tobytes()  # row by row, whatever the strides
        self.select_layout(rows).add_leaves(features, _Buffer.from_buffer(scores.data), rows)
        return scores

    def select_layout(self, rows: int) -> WalkedForest | SimdForest:
        """Return the forest in the layout of the faster kernel for a batch size."""
        if self._simd is not None and self._simd.estimate_cost(rows) < self._walked.estimate_cost(rows):
            return self._simd
        return self._walked
