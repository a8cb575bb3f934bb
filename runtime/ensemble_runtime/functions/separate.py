"""Runs preprocessing functions before the members, and `combine` or `postprocess` after them: one round of calls."""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import product, starmap
from typing import Any

import numpy as np

from ensemble_runtime.backends.checks import summarize_error
from ensemble_runtime.config.transforms.base import format_member_output, is_member_output
from ensemble_runtime.config.transforms.functions import ORIGINALS_ROLE, FunctionsOptions
from ensemble_runtime.devices.placement import apply_placement
from ensemble_runtime.functions.archive import MODULES_KEY, PLACEMENT_KEY
from ensemble_runtime.functions.calls import call_model
from ensemble_runtime.functions.layout import MemberLayout, Structure
from ensemble_runtime.functions.original_rule import apply_rule
from ensemble_runtime.functions.originals import OriginalModels
from ensemble_runtime.functions.records import Items, RecordBatch, select_arguments
from ensemble_runtime.functions.row_order import check_row_order
from ensemble_runtime.functions.rows import SAVE_AGAIN, UnfitRowsError
from ensemble_runtime.functions.selection import ColumnCopy
from ensemble_runtime.functions.shared_calls import CallCosts, ComputedCall, compute_together
from ensemble_runtime.functions.splits import CallsSplit
from ensemble_runtime.functions.structures import pad_rows, rebuild, to_array
from ensemble_runtime.functions.transform import SavedFunctions, SavedRecordFunctions
from ensemble_runtime.transforms.base import (
    Array,
    BatchTransform,
    InvalidItemError,
    Split,
    Tensors,
    TransformContext,
    TransformError,
    add_batch_axis,
    take_row,
)
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.checks import convert_errors
from ensemble_runtime.transforms.records import (
    WHOLE_RESULT,
    MemberCall,
    Members,
    Outcome,
    RunContext,
    UnfitResultError,
)

_NETWORK_LIBRARY_BYTES = 2**27
"""A pod reserves twice the profiled memory, which is then about that of importing torch."""
_MAX_KEPT_RECORDS = 1024
_MAX_KEPT_BATCHES = 4

_Values = Mapping[str | None, Any]
"""The first argument of the last function: under None for the result, and under a member's name for its own."""


class _SeparateFunctions(SavedFunctions):
    """Calls the functions on some items."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._copies = [ColumnCopy.find(self.layout.record, function) for function in self.layout.functions]
        self._first_tensors = {member.name: member.arguments.tensors[0] for member in self.layout.members}

    def select_part_outputs(self, wanted: frozenset[str]) -> frozenset[str]:
        """A member's result is that of `postprocess` for all its own outputs."""
        selected = super().select_part_outputs(wanted)
        if not self.options.postprocess:
            return selected
        members = {name.partition("@")[2] for name in filter(is_member_output, wanted)}
        return selected.union(starmap(format_member_output, product(selected, members)))

    def _make_rows(self, items: Items) -> dict[str, Array]:
        """Run each preprocessing function once, and return the inputs of all members, each with its own rows.

        Raises:
            UnfitRowsError: Some member cannot take them.
        """
        rows: dict[str, Array] = {}
        for index, (layout, copy) in enumerate(zip(self.layout.functions, self._copies, strict=True)):
            copied = None if copy is None else copy.apply(_view_columns(items, layout.selection or ()).tensors)
            if copied is None:
                rows |= self._rows.encode_arguments(layout, self._preprocess(index, items))
            else:
                rows |= self._rows.conform_rows(layout, copied)
        counts = set(map(len, rows.values()))
        if counts == {items.count}:
            return rows
        for member in self.layout.members:
            self._check_row_count(member, len(rows[self._first_tensors[member.name]]), items.count)
        if self.options.postprocess and len(counts) > 1:
            raise TransformError("the members get different numbers of rows, which a rule cannot combine")
        return rows

    def _preprocess(self, index: int, items: Items) -> Any:
        layout = self.layout.functions[index]
        if layout.selection is not None:
            with convert_errors("Functions", is_reading_item=True):
                return select_arguments(items.view_columns(layout.selection).make_frame(), layout.selection)
        argument = self._make_argument(items, layout.name)
        arguments = self._call(layout.name, self._objects["preprocess"][index], argument, is_reading_item=True)
        if items.count > 1:
            check_row_order(arguments, items.count)
        return arguments

    def _check_row_count(self, member: MemberLayout, count: int, records: int) -> None:
        # Without `packs_rows`, a member that runs alone could not see the rows of an item together.
        needs_single_rows = member.runs_alone or self.options.batched
        # A network returns no rows for no rows, so it computes a row of padding. Other models may do anything.
        is_network = member.call.is_torch or member.call.library == "keras"
        accepts_no_rows = is_network and self._last_function is not None and not needs_single_rows
        if count == 0 and not accepts_no_rows:
            raise UnfitRowsError(InvalidItemError(f"the preprocessing returned no rows for this item; {SAVE_AGAIN}"))
        if needs_single_rows and count != records:
            message = f"member '{member.name}' gets {count} rows, unlike for the sample; {SAVE_AGAIN}"
            raise UnfitRowsError(TransformError(message))

    def _decode_outputs(self, outputs: Tensors, counts: Mapping[str, int] | None = None) -> _Values:
        """`counts` has the rows of each input without its padding, if there may be any."""
        counts = counts or {}
        if not self.options.postprocess:
            by_name = {}
            for member in self.layout.members:
                count = counts.get(self._first_tensors[member.name])
                by_name[member.name] = self._rows.decode_output(member, outputs, count)
            return {None: by_name}
        count = min(counts.values(), default=None)
        values: dict[str | None, Any] = {None: self._decode_combined(outputs, count)}
        for name, own_outputs in _group_by_member(outputs).items():  # only if the request asks for them
            values[name] = self._decode_combined(own_outputs, count)
        return values

    def _decode_combined(self, outputs: Tensors, count: int | None) -> Any:
        """Return a copy of the rule's output, in the structure of the first member's."""
        member = self.layout.members[0]
        rows = (0, ...) if member.wraps_output else slice(count)
        leaves = [to_array(outputs[name][rows]).copy() for name in member.output.tensors]
        return rebuild(member.output.structure, leaves)

    def _call_last_function(self, value: Any, items: Items) -> Any:
        name = self.options.last_function
        result = self._call(name, self._last_function, value, self._make_argument(items, name))
        if items.count > 1:
            check_row_order(result, items.count)
        return result


def _view_columns(items: Items, names: Sequence[str | int]) -> Items:
    with convert_errors("Functions", is_reading_item=True):
        return items.view_columns(names)


def _group_by_member(outputs: Tensors) -> dict[str, dict[str, Array]]:
    by_member: dict[str, dict[str, Array]] = {}
    for name in filter(is_member_output, outputs):
        output, _, member = name.partition("@")
        by_member.setdefault(member, {})[output] = outputs[name]
    return by_member


def _name_results(results: Tensors, member: str | None) -> Tensors:
    if member is None:
        return results
    return {format_member_output(name, member): values for name, values in results.items()}


class BatchedFunctions(_SeparateFunctions, BatchTransform[FunctionsOptions]):
    """Runs the functions once for the records of many requests."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._recent: deque[RecordBatch] = deque(maxlen=_MAX_KEPT_BATCHES)
        """The latest small batches, whose DataFrames `merge` reuses."""

    def preprocess(self, inputs: Tensors) -> Tensors:
        record = self.layout.record
        batch = RecordBatch(record, inputs)
        is_small = not record.leaves and count_rows(inputs) <= _MAX_KEPT_RECORDS
        if is_small and self._last_function is not None:
            self._recent.append(batch)
        try:
            return batch.map_groups(lambda items, _: self._make_rows(items), {})
        except UnfitRowsError as unfit:
            raise unfit.error from unfit.__cause__

    def merge(self, inputs: Tensors, outputs: Tensors) -> Tensors:
        if self._last_function is None:
            return outputs
        batch = self._find_batch(inputs)
        try:
            return batch.map_groups(self._make_results, outputs)
        except UnfitResultError as error:
            if count_rows(error.tensors) == count_rows(inputs):
                raise
            results = batch.map_groups(self._dump_results, outputs)[WHOLE_RESULT]  # it was that of one group
            raise UnfitResultError(str(error), list(results)) from None

    def _make_results(self, items: Items, outputs: Tensors) -> dict[str, Array]:
        results: dict[str, Array] = {}
        for member, value in self._decode_outputs(outputs).items():
            results |= _name_results(self._results.write_batch(self._finish(value, items), items.count), member)
        return results

    def _dump_results(self, items: Items, outputs: Tensors) -> dict[str, Array]:
        result = self._finish(self._decode_outputs(outputs)[None], items)
        return {WHOLE_RESULT: np.fromiter(self._results.dump_results(result, items.count), object)}

    def _finish(self, value: Any, items: Items) -> Any:
        with self.turn:
            if self.layout.keeps_state:  # another batch may have been preprocessed since
                self._make_rows(items)
            return self._call_last_function(value, items)

    def _find_batch(self, inputs: Tensors) -> RecordBatch:
        for batch in self._recent.copy():  # `preprocess` runs in another thread
            if batch.tensors is inputs:
                return batch
        return RecordBatch(self.layout.record, inputs)


class ItemFunctions(_SeparateFunctions, SavedRecordFunctions):
    """Runs the functions once for each record, and has the original models for the rows that do not fit."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        self._costs = CallCosts()
        self._originals = None
        if ORIGINALS_ROLE in context.files:
            self._originals = OriginalModels(context.files[ORIGINALS_ROLE], self._objects[MODULES_KEY])
            self.reserved_bytes = self._originals.budget_bytes
            has_networks = any(member.call.float_dtype for member in self.layout.members)
            if has_networks and "torch" not in sys.modules:
                self.reserved_bytes += _NETWORK_LIBRARY_BYTES

    def run_group(self, items: Sequence[Tensors], context: RunContext) -> Iterator[Outcome]:
        """See `RecordTransform.run_group`, and `shared_calls`."""
        has_last_function = self._last_function is not None
        rows: dict[int, Tensors] = {}
        outputs: dict[int, Tensors] = {}
        if not has_last_function or self._costs.gains_from_sharing:
            rows = self._preprocess_group(items)
            with suppress(TransformError):  # alone, only the record at fault gets the error
                outputs = compute_together(rows, context.members)

        for position, item in enumerate(items):
            if position not in outputs:
                yield self.try_record(item, context)
            elif has_last_function:
                members = ComputedCall(context.members, rows.pop(position), outputs.pop(position))
                yield self.try_record(item, replace(context, members=members))
            else:
                yield take_row(outputs[position], 0)

    def _preprocess_group(self, items: Sequence[Tensors]) -> dict[int, Tensors]:
        """Return the rows of each item that has any. The others fail again, or fall back, when they run alone."""
        rows = {}
        for position, item in enumerate(items):
            with suppress(Exception), closing(self._reader.read(item)) as record:
                rows[position], _ = self._make_padded_rows(record)
        return rows

    def _make_padded_rows(self, record: Items) -> tuple[Tensors, dict[str, int]]:
        """Return as many rows for each input, and the number of each without its padding."""
        rows = self._make_rows(record)
        counts = {name: len(values) for name, values in rows.items()}
        count = max(1, *counts.values())
        if self._last_function is None and count > 1:
            raise TransformError(f"the preprocessing returned {count} rows, which needs a combine function")
        return {name: pad_rows(rows.pop(name), count) for name in counts}, counts

    def _run(self, records: Sequence[Items], context: RunContext) -> list[Tensors]:
        (record,) = records
        started = time.perf_counter()
        try:
            rows, counts = self._make_padded_rows(record)
        except UnfitRowsError as unfit:
            return [self._make_results(self._compute_on_originals(record, context, unfit), record, context.wanted)]

        preprocessed = time.perf_counter()
        outputs = context.members.predict(MemberCall(rows))
        del rows  # those of a scan are large
        if context.members.computes_calls:
            self._costs.record(started, preprocessed)
        if self._last_function is None:
            return [take_row(outputs, 0)]
        return [self._make_results(self._decode_outputs(outputs, counts), record, context.wanted)]

    def _make_results(self, values: _Values, record: Items, wanted: frozenset[str]) -> Tensors:
        results: dict[str, Array] = {}
        for member, value in values.items():
            result = self._call_last_function(value, record)
            tensors = self._results.write_record(result, wanted, has_batch_axis=self.layout.takes_frames)
            results |= _name_results(tensors, member)
        return results

    def _compute_on_originals(self, record: Items, context: RunContext, unfit: UnfitRowsError) -> _Values:
        """Return what `_decode_outputs` would, or raise the error of the rows if the models reject them too."""
        if self._originals is None or self._last_function is None:
            raise unfit.error from unfit.__cause__
        try:
            outputs = {}
            for index, function in enumerate(self.layout.functions):
                arguments = self._preprocess(index, record)
                for member in self.layout.members:
                    if member.arguments == function.arguments:
                        outputs[member.name] = self._call_original(member, arguments, context)
            if self.options.postprocess:
                return self._combine_originals(outputs, context)
        except Exception as error:  # the user's models may raise anything
            cause = f"the original model fails too, with {summarize_error(error)}"
            raise type(unfit.error)(f"{unfit.error}; {cause}") from error
        return {None: {member.name: rebuild(*outputs[member.name]) for member in self.layout.members}}

    def _call_original(
        self, member: MemberLayout, arguments: Any, context: RunContext
    ) -> tuple[Structure, list[Array]]:
        assert self._originals is not None
        context.members.count_original_call()
        objects = self._originals.load(member.name, context.read_ensemble() or self.context.ensemble)
        with apply_placement(objects[PLACEMENT_KEY]):
            if member.call.float_dtype is None:  # a network's arguments are copied when they are converted
                arguments = deepcopy(arguments)
            if "preprocess" in objects:
                arguments = objects["preprocess"](arguments)
            return call_model(objects["model"], member.call, arguments, keeps_objects=member.output.is_serialized)

    def _combine_originals(self, outputs: Mapping[str, tuple[Structure, list[Array]]], context: RunContext) -> _Values:
        by_member = {}
        for member in self.layout.members:
            tensors = dict(zip(member.output.tensors, outputs[member.name][1], strict=True))
            by_member[member.member] = add_batch_axis(tensors) if member.wraps_output else tensors
        ensemble = context.read_ensemble() or self.context.ensemble
        assert ensemble is not None
        combined = apply_rule(ensemble, by_member)
        wanted = self.select_part_outputs(context.wanted)
        return self._decode_outputs({name: values for name, values in combined.items() if name in wanted})

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`. The record runs again with its outputs, because others may have run meanwhile."""
        context = RunContext(wanted - {WHOLE_RESULT}, _GivenOutputs(None))
        try:
            with self.turn:
                (result,) = self.run_records([item], context)
        except _OutputsNeeded as needed:
            return CallsSplit([needed.rows], lambda outputs: self._finish_record(item, context.wanted, outputs[0]))
        return CallsSplit([], lambda _: result)

    def _finish_record(self, item: Tensors, wanted: frozenset[str], outputs: Tensors) -> Tensors:
        if self._last_function is None:
            return take_row(outputs, 0)
        with self.turn:
            return self.run_records([item], RunContext(wanted, _GivenOutputs(outputs)))[0]

    def merge_rows(self, record: Tensors, outputs: Tensors) -> Tensors:
        """Return the results for a batch of one record and the outputs of its rows, mostly without preprocessing."""
        if self.layout.keeps_state or not count_rows(outputs):
            return add_batch_axis(self._finish_record(take_row(record, 0), frozenset(), outputs))
        with closing(Items(self.layout.record, record)) as items:
            return add_batch_axis(self._make_results(self._decode_outputs(outputs), items, frozenset()))


class _OutputsNeeded(BaseException):
    """Ends a record after its preprocessing. None of the user's code is running then."""

    def __init__(self, rows: Tensors) -> None:
        self.rows = rows


class _GivenOutputs(Members):
    def __init__(self, outputs: Tensors | None) -> None:
        self._outputs = outputs

    def predict(self, call: MemberCall) -> Tensors:
        if self._outputs is None:
            raise _OutputsNeeded(call.rows)
        return self._outputs
