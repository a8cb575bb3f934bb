"""Computes the calls of a record in its own process, for an ensemble that runs in-process."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial

import numpy as np

from ensemble_runtime.config import Member, ModelFormat, RuntimeConfig
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.data.tables.unknown_categories import collect_unknown_categories, find_unknown_rows
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import summarize_error
from ensemble_runtime.programs.calls.guarded_members import GuardedMembers, MemberGuards, WorkerCounters
from ensemble_runtime.programs.calls.local_rule import LocalRule
from ensemble_runtime.programs.calls.place_selection import MethodPlaces
from ensemble_runtime.programs.functions.pickled.member import concatenate
from ensemble_runtime.programs.transforms.base import Array, Tensors, TransformError
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import CallSample, MemberCall, Place


@dataclass(frozen=True, slots=True)
class _LoadedMember:
    index: int
    model: Model
    batch_size: int
    outputs: Mapping[str, int]
    """The position of each of its own outputs among the model's, by ``OUTPUT@MEMBER``."""


class LocalMembers(GuardedMembers):
    """The members that a worker has loaded. With `predict`, any other runs on its model's own method."""

    runs_side_by_side = False
    served = CallOutcome.ENGINE
    read_clock = staticmethod(time.process_time)  # other processes share the core

    def __init__(
        self, guards: MemberGuards, counters: WorkerCounters, config: RuntimeConfig, models: Mapping[str, Model]
    ) -> None:
        super().__init__(guards, counters)
        options = find_functions_options(config)
        self._has_own_methods = options is not None and options.predict
        self._members = {}
        self._absences = {}
        """Why each other member is not loaded."""
        for index, member in enumerate(config.members):
            if member.name in models:
                self._members[member.name] = _describe_member(config, index, models[member.name])
            else:
                self._absences[member.name] = CallOutcome.LOADING if has_engines(member) else CallOutcome.NO_ENGINE
        self._blanks = {spec.name: np.zeros((1, *map(abs, spec.shape)), spec.numpy) for spec in config.inputs}
        """For each input, a row for the members that do not read it."""
        self._places: dict[str, MethodPlaces] = defaultdict(MethodPlaces)
        self._unknown_categories: dict[int, list[tuple[str, str]]] = {}
        self._get_rule = lru_cache(partial(LocalRule, config))
        self._rule: LocalRule | None = None

    def set_rule(self, weights: tuple[float, ...], wanted: frozenset[str]) -> None:
        """Combine the outputs of further calls with these weights; see `LocalRule`."""
        self._rule = self._get_rule(weights, wanted)

    def begin(self) -> None:
        """See `GuardedMembers.begin`."""
        self._unknown_categories.clear()

    def choose_place(self, member: str, size: Hashable) -> Place:
        """See `Members.choose_place`."""
        if member in self._absences:
            return self._choose_own_method(member, self._absences[member])
        if self._guards.is_switched_off(member):
            return self._choose_own_method(member, CallOutcome.SWITCHED_OFF)
        place, reason = self._places[member].choose(size)
        if place is Place.OWN_METHOD or place is Place.PLAIN_METHOD:
            self.count_call(member, reason)
        return place

    def record_sample(self, sample: CallSample) -> bool:
        """See `Members.record_sample`."""
        places = self._places[sample.member]
        places.record(sample)
        if sample.member_seconds is not None:
            seconds = places.selections[sample.size].get_seconds()
            self._counters.publish_call_times(self._members[sample.member].index, *seconds)
        return super().record_sample(sample)

    def take_unknown_categories(self, first: int, count: int) -> Sequence[tuple[int, str, str]]:
        """See `GuardedMembers.take_unknown_categories`."""
        if not self._unknown_categories:
            return ()
        categories = []
        for row in range(count):
            categories += [(row, *pair) for pair in self._unknown_categories.pop(first + row, ())]
        return categories

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`."""
        if self._has_own_methods:
            return self._try_members(call)
        with self._counters.pause_group_timer():
            outputs = self._run_members(call)
        return outputs if self._rule is None else self._rule.apply(outputs)

    def _try_members(self, call: MemberCall) -> Tensors:
        """An export may fail where its model does not, and the function may catch the model's own exception."""
        try:
            return self._run_members(call)
        except TransformError:
            return {}

    def _run_members(self, call: MemberCall) -> Tensors:
        count = count_rows(call.rows)
        inputs = []
        for name, blank in self._blanks.items():
            values = call.rows.get(name)
            if values is None:
                values = blank if count == 1 else blank.repeat(count, axis=0)
            inputs.append(values.astype(blank.dtype) if values.dtype.hasobject else values)

        outputs: dict[str, Array] = {}
        for name in call.members or self._members:
            owners = call.owners or [self.position] * count
            outputs |= self._run_member(name, inputs, owners)
        return outputs

    def _run_member(self, name: str, inputs: Sequence[Array], owners: Sequence[int]) -> dict[str, Array]:
        member = self._members[name]
        # The own method would get all rows of a call at once too.
        if self._has_own_methods or len(owners) <= member.batch_size:
            return self._run_batch(name, member, inputs, owners)
        batches = []
        for first in range(0, len(owners), member.batch_size):
            rows = slice(first, first + member.batch_size)
            batches.append(self._run_batch(name, member, [values[rows] for values in inputs], owners[rows]))
        return concatenate(batches)

    def _run_batch(
        self, name: str, member: _LoadedMember, inputs: Sequence[Array], owners: Sequence[int]
    ) -> dict[str, Array]:
        count = partial(self._counters.count_batch, member.index, len(owners), time.perf_counter_ns())
        try:
            with collect_unknown_categories() as reports:
                outputs = member.model.predict(inputs)
        except Exception as error:  # a model may raise anything
            count(has_failed=True)
            raise TransformError(f"member '{name}' failed: {summarize_error(error)}") from error
        count(has_failed=False)

        for pair, rows in find_unknown_rows(reports, len(owners)).items():
            for row in rows.tolist():
                self._unknown_categories.setdefault(owners[row], []).append(pair)
        # A model may reuse the memory of its outputs.
        return {output: outputs[position].copy() for output, position in member.outputs.items()}


def _describe_member(config: RuntimeConfig, index: int, model: Model) -> _LoadedMember:
    member = config.members[index]
    own_outputs = member.select_outputs(config.outputs)
    outputs = {format_member_output(spec.name, member.name): config.outputs.index(spec) for spec in own_outputs}
    batch_size = config.cells[config.cells_of(member.name)[0]].batch_size
    return _LoadedMember(index, model, batch_size, outputs)


def has_engines(member: Member) -> bool:
    """Return whether a member may be faster in-process than its model's own method."""
    return member.model.format != ModelFormat.PYTHON and not disables_engines(member)


def disables_engines(member: Member) -> bool:
    """Return whether the manifest disables all engines of a member."""
    return member.engines is not None and "*" in (member.engines.disable or ())
