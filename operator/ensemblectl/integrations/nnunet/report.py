"""The report of `evaluate` for the masks of an nnU-Net ensemble."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from rich.console import Group, RenderableType

from ensemble_runtime.util.formatting import format_number
from ensemblectl.integrations.nnunet.commands import MaskComparison
from ensemblectl.util.reports.terminal import titled_table

Comparisons = Mapping[str, MaskComparison]
"""By case."""


def average_dice_by_label(comparisons: Iterable[MaskComparison]) -> dict[str, float]:
    """Return each label's mean Dice, over the cases in which either mask has it."""
    scores: dict[str, list[float]] = {}
    for comparison in comparisons:
        for label, dice in comparison.dice.items():
            scores.setdefault(label, []).append(dice)
    return {label: fmean(values) for label, values in scores.items()}


def average_dice(comparisons: Iterable[MaskComparison]) -> float:
    """Return the mean of the labels' scores, like nnU-Net's `foreground_mean`. Masks that are all empty agree."""
    return fmean(average_dice_by_label(comparisons).values() or [1.0])


def find_lowest_dice(comparisons: Comparisons) -> float:
    """Return the score of the worst case."""
    return min(average_dice([comparison]) for comparison in comparisons.values())


@dataclass(frozen=True)
class VariantScores:
    """The time and the masks of one way to run the ensemble."""

    folds: int
    has_mirroring: bool
    cascade_threshold: float | None
    seconds_per_case: float
    against_full: Comparisons
    against_labels: Comparisons | None

    def to_document(self) -> dict[str, Any]:
        """Return the scores as plain values."""
        document: dict[str, Any] = {
            "folds": self.folds,
            "mirroring": self.has_mirroring,
            "cascadeThreshold": self.cascade_threshold,
            "secondsPerCase": self.seconds_per_case,
            "diceAgainstFull": average_dice(self.against_full.values()),
            "lowestDiceAgainstFull": find_lowest_dice(self.against_full),
        }
        if self.against_labels is not None:
            document["dice"] = average_dice(self.against_labels.values())
            document["diceByLabel"] = average_dice_by_label(self.against_labels.values())
        return document


@dataclass(frozen=True)
class MaskEvaluationReport:
    """The scores of the full ensemble, and of cheaper variants."""

    variants: Sequence[VariantScores]
    """The full ensemble comes first."""
    agreement: float | None = None
    """The Dice against the full result for which a cascade was calibrated."""
    threshold: float | None = None
    """The cascade's threshold, if one reaches `agreement`."""

    @property
    def cases(self) -> int:
        """The number of cases."""
        return len(self.variants[0].against_full)

    def to_document(self) -> dict[str, Any]:
        """Return the report as plain values."""
        document: dict[str, Any] = {"cases": self.cases, "variants": [row.to_document() for row in self.variants]}
        if self.agreement is not None:
            document["cascade"] = {"agreement": self.agreement, "threshold": self.threshold}
        return document

    def render(self) -> RenderableType:
        """Return a table with one line for each variant, and the result of the calibration."""
        has_labels = self.variants[0].against_labels is not None
        columns = ["folds", "mirroring", "cascade", "seconds per case", "Dice against full", "in the worst case"]
        if has_labels:
            columns.append("Dice against labels")
        table = titled_table(f"{self.cases} cases", columns, [_format_variant(row) for row in self.variants], left=3)
        if self.agreement is None:
            return table
        if self.threshold is None:
            return Group(table, f"no cascade reaches a Dice of {self.agreement:g} in every case")
        return Group(table, f"the threshold {self.threshold:g} reaches a Dice of {self.agreement:g} in every case")


def _format_variant(variant: VariantScores) -> list[str]:
    cells = [
        str(variant.folds),
        "yes" if variant.has_mirroring else "no",
        "no" if variant.cascade_threshold is None else f"{variant.cascade_threshold:g}",
        format_number(variant.seconds_per_case),
        f"{average_dice(variant.against_full.values()):.4f}",
        f"{find_lowest_dice(variant.against_full):.4f}",
    ]
    if variant.against_labels is not None:
        cells.append(f"{average_dice(variant.against_labels.values()):.4f}")
    return cells
