"""Applies the rule of an ensemble that runs in-process, with the code of the combiner. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.outputs import compared_output
from ensemble_runtime.config.transforms.base import format_member_output, is_member_output
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS, SIGNALS, output_disagreement
from ensemble_runtime.models.combine.outputs import OutputRules
from ensemble_runtime.models.combine.rules.base import ALL_ROWS, combine_at_once
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformError
from ensemble_runtime.programs.transforms.chain import count_rows


class LocalRule:
    """The rule with one weight for each member."""

    def __init__(self, config: RuntimeConfig, weights: Sequence[float], wanted: frozenset[str] = frozenset()) -> None:
        """The members' own outputs and the `SIGNAL_OUTPUTS` are returned only if they are `wanted`."""
        self._config = config
        self._weights = weights
        self._rules = OutputRules(config.outputs, config.combination, weights)
        self._specs = [(spec.name, spec.shape if spec.fixed else None, spec.numpy) for spec in config.combined_outputs]
        self._member_outputs = []
        for spec in config.outputs:
            self._member_outputs.append([format_member_output(spec.name, member.name) for member in config.members])
        self._returns_members = any(map(is_member_output, wanted))
        self._returns_signals = not wanted.isdisjoint(SIGNAL_OUTPUTS)

    def apply(self, own_outputs: Tensors) -> Tensors:
        """Return the outputs for some rows, given those of each member as ``OUTPUT@MEMBER``.

        Raises:
            TransformError: The rule has failed.
        """
        values = [[own_outputs[name] for name in names] for names in self._member_outputs]
        try:
            combined = self.combine_values(values)
        except Exception as error:  # a plug-in may raise anything
            raise TransformError(f"rule {self._config.combination.rule} failed: {summarize_error(error)}") from error
        outputs = {name: rows for (name, _, _), rows in zip(self._specs, combined, strict=True)}
        if self._returns_members:
            outputs |= own_outputs
        if self._returns_signals:
            signals = self._measure_disagreement(values, count_rows(own_outputs))
            outputs |= zip(SIGNAL_OUTPUTS, signals.T, strict=True)
        return outputs

    def combine_values(self, values: Sequence[Sequence[Array]]) -> list[Array]:
        """Return each combined output, given `values[output][member]`."""
        combined = []
        for (_, shape, dtype), accumulator, members in zip(self._specs, self._rules.accumulators, values, strict=True):
            first = members[0]
            if any(other.shape != first.shape for other in members):
                raise ValueError("the members' outputs differ in shape")
            combined.append(np.zeros(first.shape if shape is None else (len(first), *shape), dtype))
            combine_at_once(accumulator, combined[-1], ALL_ROWS, members)
        self._rules.finish(combined, ALL_ROWS, values.__getitem__)
        return combined

    def _measure_disagreement(self, values: Sequence[Sequence[Array]], rows: int) -> Array:
        config = self._config
        output = compared_output(config.outputs)
        if output is None:
            return np.full((rows, len(SIGNALS)), np.nan, np.float32)
        spec = config.outputs[output]
        predictions = (config.combination.of(spec) if spec.kind else config.combination).predictions
        return output_disagreement(spec, np.stack(values[output]), self._weights, predictions)
