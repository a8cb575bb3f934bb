"""Finds members whose predictions are on different scales, such as a price and its logarithm. No file records that."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.transforms.base import format_member_output
from ensemblectl.importing.init.decisions import Decisions
from ensemblectl.importing.init.evidence import Hints

_MIN_ROWS = 8
"""Fewer rows do not show how much the predictions vary."""


@dataclass(frozen=True)
class _Scale:
    """The distribution of one member's predictions of one value."""

    member: str
    mean: float
    deviation: float

    def differs_from(self, other: _Scale) -> bool:
        """Return whether the means are too far apart for two models of one target."""
        gap = abs(self.mean - other.mean)
        narrow, wide = sorted((self.deviation, other.deviation))
        is_twice_as_large = gap > max(abs(self.mean), abs(other.mean)) / 2
        # Means near 0 have any ratio, so the gap must also be large for the spread of the predictions.
        return is_twice_as_large and gap > 2 * narrow and gap > wide / 4


def compare_scales(hints: Hints, decisions: Decisions, spec: EnsembleSpec, outputs: Mapping[str, NDArray[Any]]) -> None:
    """Report each regression whose members have very different means. It is a guess unless `--task` confirms it.

    Args:
        outputs: Each member's outputs for the rows of `--data`, as OUTPUT@MEMBER.
    """
    if is_stacked(spec.inputs):  # a higher level learns the scales
        return
    for output in spec.outputs:
        pair = _find_different_scales(spec, output, outputs) if output.kind is OutputKind.REGRESSION else None
        if pair is None:
            continue
        means = ", but ".join(f"{scale.mean:.3g} for '{scale.member}'" for scale in pair)
        decisions.add(
            f"output '{output.name}' combines members that seem to predict different things: the mean on --data is "
            f"{means}; to undo a logarithm or a scaling first, use `ensemblectl.save`; confirm: --task "
            f"{output.name}=regression",
            is_guess=not {"", output.name}.intersection(hints.tasks),
        )


def _find_different_scales(
    spec: EnsembleSpec, output: TensorSpec, outputs: Mapping[str, NDArray[Any]]
) -> tuple[_Scale, _Scale] | None:
    if len(output.shape) > 1 or not output.fixed:
        return None
    names = [member.name for member in spec.members]
    values = np.stack([outputs[format_member_output(output.name, name)] for name in names]).astype(np.float64)
    values = values.reshape(*values.shape[:2], -1)
    values = values[:, np.isfinite(values).all(axis=(0, 2))]
    if values.shape[1] < _MIN_ROWS:
        return None
    for means, deviations in zip(values.mean(axis=1).T, values.std(axis=1).T, strict=True):
        for one, other in combinations(map(_Scale, names, means, deviations), 2):
            if one.differs_from(other):
                return one, other
    return None
