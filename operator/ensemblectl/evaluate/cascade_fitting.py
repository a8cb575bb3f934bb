"""Fits the cascades of `evaluate`: the split, the search and the test of `optimize`, with all members kept. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.evaluation.agreement import Agreement, Outputs
from ensemble_runtime.evaluation.metrics import Array
from ensemblectl.tuning.configurations import Configuration, Option, Simulator
from ensemblectl.tuning.held_out_test import HeldOutTest, Labels, Outcome, choose_step, judge_steps
from ensemblectl.tuning.joint_search import SearchProblem, order_configurations
from ensemblectl.tuning.precision import split_rows


class CascadeFitter:
    """Orders the cascades of an ensemble once, and chooses among them for any target agreement."""

    def __init__(self, config: RuntimeConfig, members: Sequence[Option], truth: Array | None, lowest: float) -> None:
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
        full = Configuration((0,) * len(members))
        rows = split_rows(len(members[0].outputs[0]), lowest, is_joint=True)

        search_rows = np.concatenate([rows["calibration"], rows["search"]])
        references = [member.select_rows(search_rows) for member in members]
        options = [[reference] for reference in references]
        expected, _ = self.simulate(full, search_rows)
        agreement = Agreement(config, 0.0, expected)
        problem = SearchProblem(
            config, self._simulator, agreement, expected, references, options, len(members), tunes_cascade=True
        )
        self._steps = order_configurations(problem)
        self._tuner = problem.tuner
        self._exact = self._tuner.find_exact_cascade(full.selection)

        self._test_rows = rows["test"]
        labels = None if truth is None else Labels(config.outputs[0], truth[self._test_rows])
        self._test = HeldOutTest(config, agreement, lowest, self.simulate(full, self._test_rows)[0], labels)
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

    def _choose(self, steps: Sequence[Configuration], target: float, *, keeps_accuracy: bool) -> Configuration | None:
        chosen = choose_step(judge_steps(map(self._get_outcome, steps), target, keeps_accuracy=keeps_accuracy))
        return None if chosen is None else steps[chosen]

    def _measure_outcome(self, cascade: Configuration) -> Outcome:
        return self._test.measure(cascade, self.simulate(cascade, self._test_rows)[0])
