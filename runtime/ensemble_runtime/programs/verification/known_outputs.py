"""Stands in for the members of a saved `predict` with earlier outputs, or with its own methods. It does no I/O."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.results import decode_texts
from ensemble_runtime.checks.tolerances import COMPILED_HALF, FP32
from ensemble_runtime.programs.transforms.base import Array, Tensors
from ensemble_runtime.programs.transforms.worker_interface import CallSample, MemberCall, Members, Place, are_equal_rows


class SampledArrays(NamedTuple):
    """The arrays of one call's output, from the model's own method and from the earlier call."""

    member: str
    own: list[Array]
    known: list[Array]


class OwnMethods(Members):
    """Leaves every call to the model's own method, without converting its arguments."""

    def choose_place(self, member: str, size: Hashable) -> Place:
        """See `Members.choose_place`."""
        return Place.OWN_METHOD

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`."""
        return {}


class KnownOutputs(Members):
    """Returns the outputs of the earlier call with the same rows. Any other call runs on the model's own method."""

    def __init__(
        self,
        calls: Sequence[tuple[Tensors, Tensors]],
        *,
        is_reduced_precision: bool = False,
        runs_own_methods: bool = False,
    ) -> None:
        """Hold the rows and the outputs of some calls.

        Args:
            is_reduced_precision: Whether rows may differ by as much as an earlier member's precision explains.
            runs_own_methods: Whether each call also runs on the own method, and is added to `samples`.
        """
        self.known_calls: list[MemberCall] = []
        self.unknown_calls: list[MemberCall] = []
        self.samples: list[SampledArrays] = []
        self.has_original_calls = False
        self._calls = list(calls)
        self._tolerance = (COMPILED_HALF if is_reduced_precision else FP32).relative
        self._place = Place.BOTH if runs_own_methods else Place.MEMBER

    def choose_place(self, member: str, size: Hashable) -> Place:
        """See `Members.choose_place`."""
        return self._place

    def record_sample(self, sample: CallSample) -> bool:
        """See `Members.record_sample`."""
        if sample.obstacle is None:
            # The program may go on to change an output in place.
            own = [values.copy() for values in sample.list_arrays(sample.expected)]
            known = [values.copy() for values in sample.list_arrays(sample.actual)]
            self.samples.append(SampledArrays(sample.member, own, known))
        return True

    def count_original_call(self) -> None:
        """See `Members.count_original_call`."""
        self.has_original_calls = True

    def predict(self, call: MemberCall) -> Tensors:
        """See `Members.predict`."""
        position = self._find_call(call.rows)
        if position is None:
            self.unknown_calls.append(call)
            return {}
        self.known_calls.append(call)
        _, outputs = self._calls.pop(position)
        return outputs

    def _find_call(self, rows: Tensors) -> int | None:
        """Return the position of the first unused call with these rows, or else with similar ones."""
        for is_match in (are_equal_rows, self._are_similar_rows):
            for position, (known, _) in enumerate(self._calls):
                if rows.keys() <= known.keys() and is_match(rows, known):
                    return position
        return None

    def _are_similar_rows(self, rows: Tensors, known: Tensors) -> bool:
        for name, values in rows.items():
            if values.shape != known[name].shape:
                return False
            difference = relative_difference([decode_texts(known[name])], [decode_texts(values)], self._tolerance)
            if not difference <= self._tolerance:
                return False
        return True
