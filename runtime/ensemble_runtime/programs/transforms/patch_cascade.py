"""Early exit for the patches of a segmentation: most patches of a scan are plain background."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ensemble_runtime.config.transforms.patch_cascade import PatchCascadeOptions
from ensemble_runtime.programs.transforms.base import WAIT, Array, MemberPart, Part, Split, Tensors, Transform


class PatchCascade(Transform[PatchCascadeOptions]):
    """Returns the first member's logits for a patch on which it is confident, and the ensemble's for any other."""

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        return _SeparateFunctions(item, self.context.members[0], self.options)


class _SeparateFunctions(Split):
    count = 2

    def __init__(self, patch: Tensors, first_member: str, options: PatchCascadeOptions) -> None:
        self._patch = patch
        self._first_member = first_member
        self._options = options
        self._outputs: Tensors = {}

    def parts(self) -> Iterator[Part]:
        yield MemberPart(self._patch, self._first_member)
        yield WAIT
        (logits,) = self._outputs.values()
        is_confident = find_lowest_confidence(logits, self._options.activation) >= self._options.threshold
        if not is_confident:
            yield self._patch

    def add(self, index: int, outputs: Tensors) -> None:
        self._outputs = outputs

    def finish(self) -> Tensors:
        return self._outputs


def find_lowest_confidence(logits: Array, activation: str) -> float:
    """Return the lowest probability of a voxel's predicted class, or NaN. `logits` has the shape (classes, ...)."""
    if activation == "Sigmoid":
        return float(1 / (1 + np.exp(-np.abs(logits).min())))
    exponentials = np.exp(logits - logits.max(axis=0))
    return float(1 / exponentials.sum(axis=0).max())
