"""Runs preprocessing functions of one record before the members, and `combine` or `postprocess` after them.

Each function runs once for a record. Several records are preprocessed one after the other, and then share a call of
the members. That is right only if no record leaves a value behind for its last function, so a program that does runs
each record from its start to its end.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments
from ensemble_runtime.programs.functions.pickled.signatures import unwrap_function
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.results.writer import RecordResult
from ensemble_runtime.programs.functions.separate.base import MemberValues, SeparateFunctions, name_member_results
from ensemble_runtime.programs.functions.splits import CallsSplit
from ensemble_runtime.programs.functions.structures import pad_rows, rebuild
from ensemble_runtime.programs.functions.tensors.rows import UnfitRowsError
from ensemble_runtime.programs.functions.transform import (
    RequestOutcome,
    Requests,
    SavedRecordFunctions,
    describe_failure,
)
from ensemble_runtime.programs.transforms.base import (
    Split,
    Tensors,
    TransformContext,
    TransformError,
    add_batch_axis,
    slice_rows,
    take_row,
)
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.validation import convert_errors
from ensemble_runtime.programs.transforms.worker_interface import (
    MemberCall,
    Members,
    RunContext,
)
from ensemble_runtime.programs.verification.known_outputs import KnownOutputs

_MAX_COMPARED_BYTES = 2**21
"""If the last function can read more, comparing it for each record would cost more than a shared call saves."""
_MAX_SHARING_RECORDS = 64


@dataclass(slots=True)
class _Prepared:
    """A record after its preprocessing. It has one of `rows`, `values`, `outputs` and `error`."""

    record: RecordArguments
    position: int
    rows: Tensors | None = None
    counts: Mapping[str, int] | None = None
    """The rows of each input without their padding."""
    values: MemberValues | None = None
    """The outputs of the original models for `combine`, if the rows do not fit the members."""
    outputs: Tensors | None = None
    """Those of the rule in that case."""
    error: Exception | None = None


class ItemFunctions(SeparateFunctions, SavedRecordFunctions):
    """With a last function, the original models also compute the rows that the tensors cannot hold."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self.shares_calls = not options.side_effects
        has_last_function = self._last_function is not None
        self._keeps_state = has_last_function and (self.layout.keeps_state or options.side_effects)
        self._state = ModelState(unwrap_function(self._last_function)) if has_last_function else None
        """All that the last function can read. The sample may lack the branch on which it reads a record's state."""
        if self._state is not None and self._state.compared_bytes > _MAX_COMPARED_BYTES:
            self._keeps_state = True

    def run_requests(self, requests: Requests, context: RunContext) -> Iterator[RequestOutcome]:
        """See `SavedRecordFunctions.run_requests`."""
        outcomes = self._run_in_rounds(list(chain.from_iterable(requests)), context)
        for records in requests:
            results = []
            failure = None
            for position, record in enumerate(records):
                outcome = next(outcomes)
                record.close()
                if not isinstance(outcome, Exception):
                    results.append(outcome)
                    continue
                failure = failure or describe_failure(outcome, record, position)
                if len(requests) == 1:  # nobody needs the further records
                    break
            yield failure or results

    def _run_in_rounds(
        self, records: Sequence[RecordArguments], context: RunContext
    ) -> Iterator[RecordResult | Exception]:
        pending: list[_Prepared] = []
        for position, record in enumerate(records):
            pending.append(self._prepare(record, position, context))
            keeps_state = self._has_kept_state()
            if keeps_state and len(pending) > 1:
                # An earlier record may have written a value that equals the one from load time. This happens once.
                for prepared in pending:
                    yield from self._finish_round([self._prepare(prepared.record, prepared.position, context)], context)
                pending = []
            elif keeps_state or len(pending) == _MAX_SHARING_RECORDS:
                yield from self._finish_round(pending, context)
                pending = []
        yield from self._finish_round(pending, context)

    def _has_kept_state(self) -> bool:
        if not self._keeps_state and self._state is not None:
            self._keeps_state = not self._state.is_unchanged()
        return self._keeps_state

    def _prepare(self, record: RecordArguments, position: int, context: RunContext) -> _Prepared:
        arguments: dict[int, Any] = {}
        try:
            try:
                rows, counts = self._make_padded_rows(record, arguments)
                unfit = self._find_domain_error(record, rows, arguments, context)
            except UnfitRowsError as error:
                if self._originals is None or self._last_function is None:
                    raise error.error from error.__cause__
                unfit = error.error
            if unfit is None:
                return _Prepared(record, position, rows, counts)
            results = self._call_originals(record, arguments, context, unfit)
            if self.options.reads_members:  # they need not fit any tensors
                return _Prepared(record, position, values={None: {name: rebuild(*results[name]) for name in results}})
            return _Prepared(record, position, outputs=self._to_outputs(results, context, unfit))
        except Exception as error:  # the worker reports it, and continues with the next record
            return _Prepared(record, position, error=error)

    def _make_padded_rows(self, record: RecordArguments, arguments: dict[int, Any]) -> tuple[Tensors, dict[str, int]]:
        """Return as many rows for each input, and the number of each without its padding."""
        rows = self._make_rows(record, arguments)
        counts = {name: len(values) for name, values in rows.items()}
        count = max(1, *counts.values())
        if self._last_function is None and count > 1:
            raise TransformError(f"the preprocessing returned {count} rows, which needs a combine function")
        if min(counts.values()) == count:
            return rows, counts
        return {name: pad_rows(rows.pop(name), count) for name in counts}, counts

    def _finish_round(self, pending: Sequence[_Prepared], context: RunContext) -> Iterator[RecordResult | Exception]:
        outputs: dict[int, Tensors] = {}
        if len(pending) > 1:
            rows = {prepared.position: prepared.rows for prepared in pending if prepared.rows is not None}
            with suppress(TransformError):  # in a call of its own, only the record at fault gets the error
                outputs = compute_together(rows, context.members)
        for prepared in pending:
            context.members.position = prepared.position
            try:
                yield self._finish(prepared, outputs.pop(prepared.position, None), context)
            except Exception as error:
                yield error

    def _finish(self, prepared: _Prepared, outputs: Tensors | None, context: RunContext) -> RecordResult:
        """Return the result of a record. Without `outputs`, its rows get a call of their own."""
        if prepared.error is not None:
            raise prepared.error
        if prepared.values is not None:
            return self._make_result(prepared.values, prepared.record, context)
        outputs = outputs or prepared.outputs
        if outputs is None:
            assert prepared.rows is not None
            outputs = context.members.predict(MemberCall(prepared.rows))
        prepared.rows = None  # those of a scan are large
        if self._last_function is None:
            result = RecordResult(None, take_row(outputs, 0))
        else:
            result = self._make_result(self._decode_outputs(outputs, prepared.counts), prepared.record, context)
        if SIGNAL_OUTPUTS[0] not in outputs:
            return result
        signals = {name: outputs[name].mean(keepdims=True) for name in SIGNAL_OUTPUTS}
        return RecordResult(result.text, {**(result.tensors or {}), **signals})

    def _make_result(self, values: MemberValues, record: RecordArguments, context: RunContext) -> RecordResult:
        result = self._results.write(self._call_for_record(values[None], record), context)
        if len(values) == 1:
            return result
        tensors = dict(result.tensors or {})
        for member, value in values.items():
            if member is not None:
                own_result = self._results.write_record(self._call_for_record(value, record), context.wanted)
                tensors |= name_member_results(own_result, member)
        return RecordResult(result.text, tensors)

    def _call_for_record(self, value: Any, record: RecordArguments) -> Any:
        result = self._call_last_function(value, record)
        return self._results.split_batch(result, 1)[0] if self.layout.takes_frames else result

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`."""
        context = RunContext(wanted, KnownOutputs(()))
        with self.turn:
            prepared = self._prepare(self.read_tensors(item), 0, context)
            self._has_kept_state()
            if prepared.rows is None:
                result = self._finish_split(prepared, None, context)
                return CallsSplit([], lambda _: result)

        def finish(outputs: list[Tensors]) -> Tensors:
            with self.turn:
                if self._keeps_state:  # other records may have run meanwhile
                    self._make_rows(prepared.record, {})
                return self._finish_split(prepared, outputs[0], context)

        return CallsSplit([prepared.rows], finish)

    def _finish_split(self, prepared: _Prepared, outputs: Tensors | None, context: RunContext) -> Tensors:
        with closing(prepared.record), convert_errors("Functions"):
            return self._finish(prepared, outputs, context).tensors or {}

    def merge_rows(self, record: Tensors, outputs: Tensors) -> Tensors:
        """Return the results for a batch of one record and the outputs of its rows, mostly without preprocessing."""
        context = RunContext(frozenset(), KnownOutputs(()))
        prepared = _Prepared(Items(self.layout.record, record), 0)
        if self.layout.keeps_state or not count_rows(outputs):
            prepared = self._prepare(prepared.record, 0, context)
        return add_batch_axis(self._finish_split(prepared, outputs, context))


def compute_together(rows_by_position: Mapping[int, Tensors], members: Members) -> dict[int, Tensors]:
    """Return the outputs of each record, from one call for all records whose padded rows have the same shapes."""
    padded = {position: members.pad_rows(rows) for position, rows in rows_by_position.items()}
    positions_by_shapes: dict[object, list[int]] = {}
    for position, rows in padded.items():
        shapes = tuple(values.shape[1:] for values in rows.values())
        positions_by_shapes.setdefault(shapes, []).append(position)

    outputs = {}
    for positions in positions_by_shapes.values():
        counts = [count_rows(rows_by_position[position]) for position in positions]
        joined = _join_rows(padded[position] for position in positions)
        computed = members.predict(MemberCall(joined, owners=np.repeat(positions, counts).tolist()))
        first = 0
        for position, count in zip(positions, counts, strict=True):
            outputs[position] = slice_rows(computed, first, count)
            first += count
            if padded[position] is not rows_by_position[position]:
                call = MemberCall(rows_by_position[position], owners=[position] * count)
                outputs[position] = members.trim_outputs(call, outputs[position])
    return outputs


def _join_rows(batches: Iterable[Tensors]) -> Tensors:
    first, *others = batches
    return {name: np.concatenate([values, *(other[name] for other in others)]) for name, values in first.items()}
