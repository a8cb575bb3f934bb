"""Presents the calls of `predict` as runs with one call of each member, from which signatures are derived."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.observing.predict.planning import Exchange, PlannedMember
from ensemblectl.saving.observing.predict.programs import ProgramCopy, TracedFunction
from ensemblectl.saving.observing.results import compute_results
from ensemblectl.saving.observing.tracing import CallTracer
from ensemblectl.saving.reading.definition import Definition, Function
from ensemblectl.saving.reading.plain_results import Result
from ensemblectl.saving.reading.sample import Sample
from ensemblectl.saving.running.equality import is_same_value
from ensemblectl.saving.running.plain import EnsembleRun, Flat, PlainEnsemble

_PROBE_GROWTH = 4
"""A synthetic record may cause this multiple of the sample's calls, and of its longest axis."""
_MIN_PROBE_CALLS = 64
_MIN_PROBE_LENGTH = 1024


class _OversizedProbe(BaseException):
    """Not an `Exception`, which the user's code may catch."""


class PredictEnsemble(PlainEnsemble):
    """Runs the whole function for each step, because its steps cannot run alone."""

    def __init__(self, base: Definition, program: ProgramCopy, members: Sequence[PlannedMember]) -> None:
        """`base` has the user's function and its conventions."""
        assert base.predict is not None
        self._leaders: dict[int, PlannedMember] = {}
        """The first member of those that share their arguments."""
        for member in members:
            self._leaders.setdefault(member.model.function, member)
        functions = [Function(member.model.member.replace("-", "_"), None) for member in self._leaders.values()]
        calls = tuple(member.pattern.call for member in members)
        layout = base.predict.model_copy(update={"calls": calls, "widens_halves": program.widens_halves})
        super().__init__(replace(base, models=[each.model for each in members], functions=functions, predict=layout))
        self.keeps_state = False
        self.program = program
        self._members = members
        self._max_calls = _MIN_PROBE_CALLS
        self._max_length = _MIN_PROBE_LENGTH
        for member in members:
            self.predict(member.model, member.example[0])  # it chooses the calling convention
            self._max_calls += _PROBE_GROWTH * max(map(len, member.exchanges))
            for exchanges in member.exchanges:
                lengths = [_PROBE_GROWTH * _measure_length(arguments.leaves) for arguments, _ in exchanges]
                self._max_length = max([self._max_length, *lengths])
        self._has_only_rows = all(member.example[0].has_rows for member in members)

    def run(self, sample: Sample) -> EnsembleRun:
        """See `PlainEnsemble.run`."""
        calls = 0

        def check_size(leaves: Sequence[Any]) -> None:
            nonlocal calls
            calls += 1
            has_too_many_calls = calls > self._max_calls * len(sample.records)
            if has_too_many_calls or _measure_length(leaves) > self._max_length:
                raise _OversizedProbe

        try:
            return self._trace(sample, None, None if sample.positions else check_size)
        except _OversizedProbe:
            raise SaveError("a synthetic record is far larger than those of `data`") from None

    def run_batch(self, sample: Sample, rows: Sequence[int]) -> EnsembleRun:
        """See `PlainEnsemble.run_batch`."""
        return self._trace(sample, rows, before_call=None)

    def _trace(
        self, sample: Sample, rows: Sequence[int] | None, before_call: Callable[[Sequence[Any]], None] | None
    ) -> EnsembleRun:
        tracer = CallTracer()
        results = compute_results(self, TracedFunction(self.program, tracer, before_call).call, sample, rows)
        return self.build_run(sample, [member.pattern.select(tracer.calls) for member in self._members], results)

    def preprocess(self, sample: Sample) -> list[Flat]:
        """See `PlainEnsemble.preprocess`. Serialized arguments have no axis that a probe could find."""
        if not self._has_only_rows:
            raise SaveError("the arguments have no rows")
        return list(self.run(sample).arguments)

    def combine(self, sample: Sample, outputs: Mapping[str, Flat], rows: Sequence[int] | None = None) -> list[Result]:
        """See `PlainEnsemble.combine`. The models compute their outputs again."""
        return list(self.run(sample).results)

    def build_run(
        self, sample: Sample, exchanges: Sequence[Sequence[Exchange]], results: Sequence[Result]
    ) -> EnsembleRun:
        """Return the first call of each member, and in `later_rounds` its calls of other shapes."""
        rounds = {}
        for index in range(max(1, *map(len, exchanges))):
            chosen = {}
            for member, own in zip(self._members, exchanges, strict=True):
                chosen[member.model.name] = own[index % len(own)] if own else member.example
            shapes = tuple(map(_list_shapes, chosen.values()))
            if shapes not in rounds:
                rounds[shapes] = self._build_round(sample, chosen)
        first, *later = rounds.values()
        return replace(first, results=results, later_rounds=later)

    def _build_round(self, sample: Sample, chosen: Mapping[str, Exchange]) -> EnsembleRun:
        arguments = [chosen[leader.model.name][0] for leader in self._leaders.values()]
        outputs = {}
        for model in self.definition.models:
            own_arguments, output = chosen[model.name]
            shared = arguments[model.function]
            # Only for a synthetic record can the code have passed other arguments than to the leader.
            is_shared = bool(sample.positions) or is_same_value(shared, own_arguments)
            outputs[model.name] = output if is_shared else self.predict(model, shared)
        return EnsembleRun(sample, arguments, outputs, ())


def _measure_length(leaves: Sequence[Any]) -> int:
    lengths = [max(np.shape(leaf), default=0) for leaf in leaves]
    return max(lengths, default=0)


def _list_shapes(exchange: Exchange) -> tuple[Any, ...]:
    arguments, output = exchange
    return arguments.structure, output.structure, *map(np.shape, (*arguments.leaves, *output.leaves))
