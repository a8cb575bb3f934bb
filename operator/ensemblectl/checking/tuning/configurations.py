"""The ways to serve an ensemble among which a search chooses, and their results on stored outputs. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ensemble_runtime.config import Cascade, Certainty, RuntimeConfig
from ensemble_runtime.models.evaluation.agreement import OfflineCombiner, Outputs
from ensemble_runtime.models.evaluation.metrics import Array

Selection = tuple[int | None, ...]
"""For each member, the index of its variant, or None if it is dropped."""


@dataclass(frozen=True)
class MemberOption:
    """A variant of a member, with its cost and its outputs."""

    seconds: float
    """The device time per row, in full batches."""
    outputs: Outputs
    single_row_seconds: float = 0.0
    """The time of a batch of one row, or 0 if it is unknown."""
    batch_size: int = 1

    def select_rows(self, rows: Array | slice) -> MemberOption:
        """Return this variant with only some of its rows."""
        return replace(self, outputs=[values[rows] for values in self.outputs])

    def estimate_seconds(self, shares: Array) -> Array:
        """Return the time per incoming row if these shares of the rows reach the member, in smaller batches."""
        if self.batch_size == 1:
            return shares * self.seconds
        per_batch = (self.single_row_seconds - self.seconds) / (1 - 1 / self.batch_size)
        per_batch = min(max(per_batch, 0.0), self.seconds * self.batch_size)
        per_row = self.seconds - per_batch / self.batch_size
        seconds: Array = shares * per_row + np.minimum(shares, 1 / self.batch_size) * per_batch
        return seconds


@dataclass(frozen=True)
class Configuration:
    """A precision for each member that is kept, and perhaps a cascade."""

    selection: Selection
    stages: tuple[tuple[int, ...], ...] = ()
    """The members of each stage. Without stages, the manifest's own cascade applies, if it has one."""
    thresholds: tuple[float, ...] = ()
    """The confidence at which a row exits, for each stage but the last."""
    certainty: Certainty = Certainty.MARGIN
    """The confidence measure of the thresholds."""

    @property
    def kept(self) -> dict[int, int]:
        """The variant of each member that is not dropped."""
        return {member: variant for member, variant in enumerate(self.selection) if variant is not None}


class Simulator:
    """Combines the stored outputs of members as a server with a configuration would."""

    def __init__(self, config: RuntimeConfig, model: Path | None, seconds: Sequence[float]) -> None:
        """`model` is the file of `combination.model`, and `seconds` the time of each member that is not a shadow."""
        self._config = config
        self._model = model
        self._members = [member for member in config.members if not member.shadow]
        self._costs = {member.name: cost for member, cost in zip(self._members, seconds, strict=True)}
        self._complete = OfflineCombiner(config, model, self._costs)  # loads a stacking model only once

    def combine(self, configuration: Configuration, outputs: Sequence[Outputs]) -> tuple[Outputs, Array]:
        """Return the served outputs, and the share of the rows that reaches each kept member.

        Args:
            configuration: The members and the cascade.
            outputs: The outputs of the kept members.
        """
        members = tuple(self._members[member] for member in configuration.kept)
        if len(members) == len(self._members) and not configuration.stages:
            return self._complete.combine(outputs)
        cascade = Cascade(
            stages=self.name_stages(configuration),
            thresholds=configuration.thresholds,
            thresholds_of=configuration.certainty,
        )
        combination = self._config.combination.model_copy(update={"cascade": cascade if cascade.stages else None})
        config = self._config.model_copy(update={"members": members, "combination": combination})
        return OfflineCombiner(config, self._model, self._costs).combine(outputs)

    def name_stages(self, configuration: Configuration) -> tuple[tuple[str, ...], ...]:
        """Return the names of the members of each stage."""
        return tuple(tuple(self._members[member].name for member in stage) for stage in configuration.stages)


def find_frontier(costs: Array, errors: Array) -> Array:
    """Return the indices of the points that are cheaper than all with at most their error, the most exact first."""
    order = np.lexsort((costs, errors))
    lowest_before = np.minimum.accumulate(np.concatenate(([np.inf], costs[order][:-1])))
    frontier: Array = order[costs[order] < lowest_before]
    return frontier
