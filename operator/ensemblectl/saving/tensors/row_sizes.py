"""Keeps the largest row that a manifest allows near the sample's size. Pure.

An input has one limit for all its variable axes. `save` and the profiler run the members on a row that reaches it on
each of them, so a thin scan would become a huge cube.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ensemblectl.saving.running.plain import EnsembleRun, Flat

_MAX_GROWTH = 16
"""The largest row has at most this multiple of the elements of the sample's largest."""
_SMALL_ROW_POSITIONS = 128**3
"""Up to this product of its variable axes, a row is small whatever the sample has."""
_STRIDE = 32
"""A U-Net accepts only multiples of its total stride."""

Shape = tuple[int, ...]


@dataclass(frozen=True)
class VariableAxes:
    """The sizes of one array's variable axes, in each run on the sample."""

    sizes: Sequence[Shape]

    @staticmethod
    def find(shapes: Sequence[Shape], sample_runs: int) -> VariableAxes:
        """Return the axes on which some shapes of rows differ. Those after `sample_runs` are from probes."""
        axes = [sizes[:sample_runs] for sizes in zip(*shapes, strict=False) if len(set(sizes)) > 1]
        return VariableAxes(list(zip(*axes, strict=True)) or [()])

    @property
    def longest(self) -> int:
        """The greatest size of any axis, or 0 without one."""
        return max(max(sizes, default=0) for sizes in self.sizes)

    @property
    def max_limit(self) -> float:
        """The greatest length that all axes may have at once. A single axis has no such bound."""
        count = len(self.sizes[0])
        if count < 2:
            return math.inf
        positions = max(_SMALL_ROW_POSITIONS, _MAX_GROWTH * max(map(math.prod, self.sizes)))
        length: int = round(positions ** (1 / count))
        aligned = length - length % _STRIDE
        return aligned if aligned >= self.longest else length


def is_oversized(values: Sequence[Flat], sample_runs: int) -> bool:
    """Return whether no limit admits all rows that a function has returned for the sample, without a huge one too."""
    axes_by_leaf = []
    for leaves in zip(*(flat.leaves for flat in values), strict=False):
        axes_by_leaf.append(VariableAxes.find([np.shape(leaf)[1:] for leaf in leaves], sample_runs))
    longest = max((axes.longest for axes in axes_by_leaf), default=0)
    return any(axes.max_limit < longest for axes in axes_by_leaf)


def drop_oversized_probes(runs: Sequence[EnsembleRun], resized: Sequence[EnsembleRun]) -> list[EnsembleRun]:
    """Leave out the probes that would let a short axis, such as a spectrogram's bands, grow as long as a long one."""
    kept: list[EnsembleRun] = []
    oversized = _count_oversized_functions(runs, kept) if resized else 0
    for probe in sorted(resized, key=_measure_longest_axis, reverse=True):
        if _count_oversized_functions(runs, [*kept, probe]) <= oversized:
            kept.append(probe)
    kept_ids = set(map(id, kept))
    return [probe for probe in resized if id(probe) in kept_ids]


def _count_oversized_functions(runs: Sequence[EnsembleRun], probes: Sequence[EnsembleRun]) -> int:
    values_by_function = zip(*(run.arguments for run in (*runs, *probes)), strict=True)
    return sum(is_oversized(values, len(runs)) for values in values_by_function)


def _measure_longest_axis(run: EnsembleRun) -> int:
    lengths = [0]
    for flat in run.arguments:
        lengths += [max(np.shape(leaf)[1:], default=0) for leaf in flat.leaves]
    return max(lengths)
