"""Fits the cascades of `evaluate`: the split, the search and the test of `optimize`, with all members kept."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.evaluation.agreement import OutputAgreement, Outputs, find_finite_rows
from ensemble_runtime.models.evaluation.metrics import Array
from ensemblectl.checking.tuning.configurations import Configuration, MemberOption, Simulator
from ensemblectl.checking.tuning.held_out_test import HeldOutComparison, HeldOutTest, Labels, choose_step, judge_steps
from ensemblectl.checking.tuning.item_results import ItemCombiner, declare_results
from ensemblectl.checking.tuning.joint_search import SearchProblem, order_configurations
from ensemblectl.checking.tuning.precision import split_rows
from ensemblectl.checking.tuning.result_agreement import ResultAgreement

_RESULT_TOLERANCE = 0.01
"""For the floats of `postprocess`; the default of `optimize --tolerance`."""


class NoCascadeError(DataError):
    """No cascade has the target agreement."""


class CascadeFitter:
    """Orders the cascades of an ensemble once, and chooses among them for any target agreement."""

    def __init__(
        self, config: RuntimeConfig, members: Sequence[MemberOption], truth: Array | None, lowest: float
    ) -> None:
        """Search the cascades.

        Args:
            config: An ensemble without a cascade. Only its outputs, its rule and its members' weights matter.
            members: Their costs, and their finite outputs for all rows.
            truth: The labels of the first output.
            lowest: The lowest target.

        Raises:
            DataError: The rows are too few even for that target.
        """
        self._members = members
        self._simulator = Simulator(config, None, [member.seconds for member in members])
        self._full = Configuration((0,) * len(members))
        rows = split_rows(self._count_rows(), lowest, is_joint=True)

        search_rows = np.concatenate([rows["calibration"], rows["search"]])
        references = self._select_references(search_rows)
        options = [[reference] for reference in references]
        expected, _ = self._simulator.combine(self._full, [reference.outputs for reference in references])
        agreement = OutputAgreement(config, 0.0, expected)
        problem = SearchProblem(
            config, self._simulator, agreement, expected, references, options, len(members), tunes_cascade=True
        )
        self._tuner = problem.tuner
        self._exact = self._tuner.find_exact_cascade(self._full.selection)
        self._steps = order_configurations(problem)

        self._test_rows = rows["test"]
        scored, agreement, labelled = self._describe_outputs(config, self.simulate(self._full, search_rows)[0])
        labels = None if truth is None else Labels(labelled, truth[self._test_rows])
        self._test = HeldOutTest(scored, agreement, lowest, self.simulate(self._full, self._test_rows)[0], labels)
        self._get_outcome = cache(self._measure_outcome)

    def fit(self, target: float, *, keeps_accuracy: bool = False) -> Configuration:
        """Return the cheapest cascade that passes the test. One in which only certain rows exit needs no test."""
        return self._choose(self._steps, target, keeps_accuracy=keeps_accuracy) or self._exact

    def relax(self, cascade: Configuration, target: float) -> Configuration:
        """Return the same stages with the thresholds for a lower target."""
        return self._choose(self._tuner.list_relaxations(cascade), target, keeps_accuracy=False) or cascade

    def simulate(self, cascade: Configuration, rows: Array | slice = slice(None)) -> tuple[Outputs, Array]:
        """Return the served outputs, and the share of the rows that reaches each member."""
        return self._simulator.combine(cascade, [member.select_rows(rows).outputs for member in self._members])

    def _count_rows(self) -> int:
        return len(self._members[0].outputs[0])

    def _select_references(self, rows: Array) -> list[MemberOption]:
        return [member.select_rows(rows) for member in self._members]

    def _describe_outputs(
        self, config: RuntimeConfig, sample: Outputs
    ) -> tuple[RuntimeConfig, OutputAgreement, TensorSpec]:
        """Return an ensemble with the outputs of `simulate`, their comparison, and the one that may have labels."""
        return config, OutputAgreement(config, 0.0, sample), config.outputs[0]

    def _choose(self, steps: Sequence[Configuration], target: float, *, keeps_accuracy: bool) -> Configuration | None:
        chosen = choose_step(judge_steps(map(self._get_outcome, steps), target, keeps_accuracy=keeps_accuracy))
        return None if chosen is None else steps[chosen]

    def _measure_outcome(self, cascade: Configuration) -> HeldOutComparison:
        return self._test.measure(cascade, self.simulate(cascade, self._test_rows)[0])


@dataclass(frozen=True)
class ScoredItems:
    """The items on which `postprocess` runs."""

    combiner: ItemCombiner
    positions: Array
    labelled: TensorSpec
    """The result that any labels belong to."""


class ItemCascadeFitter(CascadeFitter):
    """Orders cascades by the rule's output, but splits whole items, and tests the results of `postprocess`."""

    def __init__(
        self,
        config: RuntimeConfig,
        members: Sequence[MemberOption],
        truth: Array | None,
        lowest: float,
        items: ScoredItems,
    ) -> None:
        """`members` have the outputs of all rows, and `truth` has a label for each of the items."""
        self._items = items
        super().__init__(config, members, truth, lowest)

    def fit(self, target: float, *, keeps_accuracy: bool = False) -> Configuration:
        """Return the cheapest cascade that passes the test. Even a certain row exits with other probabilities.

        Raises:
            NoCascadeError: None passes.
        """
        cascade = self._choose(self._steps, target, keeps_accuracy=keeps_accuracy)
        if cascade is None:
            accuracy = " without a loss on the labels" if keeps_accuracy else ""
            raise NoCascadeError(
                f"none is clearly faster and keeps {target:g} of the results of `postprocess`{accuracy}; "
                "lower --agreement, or name a result without probabilities in --target"
            )
        return cascade

    def simulate(self, cascade: Configuration, rows: Array | slice = slice(None)) -> tuple[Outputs, Array]:
        """Return the results of some items, and the share of their rows that reaches each member."""
        items = self._items.positions[rows]
        combined, loads = super().simulate(cascade, self._items.combiner.list_rows(items))
        return self._items.combiner.postprocess(items, combined), loads

    def _count_rows(self) -> int:
        return len(self._items.positions)

    def _select_references(self, rows: Array) -> list[MemberOption]:
        rows = self._items.combiner.list_rows(self._items.positions[rows])
        # The function may turn NaN into a valid result.
        is_finite = find_finite_rows([member.outputs[0][rows] for member in self._members])
        if not is_finite.any():
            raise NoCascadeError("the output of every search row is NaN; fill in the missing values")
        return super()._select_references(rows[is_finite])

    def _describe_outputs(
        self, config: RuntimeConfig, sample: Outputs
    ) -> tuple[RuntimeConfig, OutputAgreement, TensorSpec]:
        scored = declare_results(config, self._items.combiner.outputs)
        return scored, ResultAgreement(scored, _RESULT_TOLERANCE, sample), self._items.labelled
