"""Runs vectorized preprocessing functions before the members, and `combine` or `postprocess` after them.

A server calls `run_requests`. Each function gets one DataFrame for each group of records with the same dtypes, and all
groups share a call of the members. `preprocess` and `merge` serve the commands that have only tensors.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.checks.batching import BatchGuard
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.combine.disagreement import SIGNAL_OUTPUTS
from ensemble_runtime.programs.functions.inputs.record_arguments import GroupedRecords, Items, RecordArguments
from ensemble_runtime.programs.functions.inputs.tables import Table, get_table_key, join_records
from ensemble_runtime.programs.functions.pickled.member import concatenate, select_rows
from ensemble_runtime.programs.functions.results.row_order import PermutedRowsError
from ensemble_runtime.programs.functions.separate.base import SeparateFunctions, name_member_results
from ensemble_runtime.programs.functions.tensors.rows import UnfitRowsError
from ensemble_runtime.programs.functions.transform import (
    RecordFailure,
    RequestOutcome,
    Requests,
    SavedRecordFunctions,
    VectorizedResults,
    describe_failure,
)
from ensemble_runtime.programs.transforms.base import Array, BatchTransform, Tensors, TransformContext, slice_rows
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import (
    WHOLE_RESULT,
    MemberCall,
    RunContext,
    UnfitResultError,
)


class _Group(NamedTuple):
    """Records that share a DataFrame."""

    positions: Array
    table: Table
    arguments: dict[int, Any]
    """The result of each preprocessing function that has run, by its index."""

    def divide(self, parts: Sequence[Array]) -> list[_Group]:
        return [_Group(self.positions[rows], self.table.select(rows), {}) for rows in parts]


class BatchedFunctions(SeparateFunctions, SavedRecordFunctions, BatchTransform[FunctionsOptions]):
    """Runs the functions once for the records of many requests."""

    is_vectorized = True

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        # A result of variable size may be padded to those of its neighbours.
        self.shares_calls = all(spec.fixed for spec in context.items.outputs)
        self._keeps_state = self._last_function is not None and self.layout.keeps_state
        self._guard = BatchGuard(time.process_time)

    def run_requests(self, requests: Requests, context: RunContext) -> Iterator[RequestOutcome]:
        """See `SavedRecordFunctions.run_requests`."""
        counts = [sum(record.count for record in records) for records in requests]
        owners = np.split(np.arange(sum(counts)), np.cumsum(counts[:-1], dtype=int))
        by_key: dict[Hashable, list[int]] = {}
        for index, records in enumerate(requests):
            by_key.setdefault(get_table_key(records[0]), []).append(index)

        results: dict[int, VectorizedResults] = {}
        for indices in by_key.values():
            if len(indices) > 1 and context.can_merge():
                merged = self._run_merged([requests[i] for i in indices], [owners[i] for i in indices], context)
                results |= zip(indices, merged, strict=False)
        for index, records in enumerate(requests):
            outcome = results.get(index) or self._run_alone(records, owners[index], context)
            for record in records:
                record.close()
            yield outcome

    def _join(self, records: Sequence[RecordArguments]) -> Table:
        return join_records(self.layout.record, records)

    def _run_alone(self, records: Sequence[RecordArguments], owners: Array, context: RunContext) -> RequestOutcome:
        try:
            return self._run_table(self._join(records), owners, context)
        except Exception as error:  # the worker reports it, and continues with the next request
            return _find_failure(error, records)

    def _run_merged(self, requests: Requests, owners: Sequence[Array], context: RunContext) -> list[VectorizedResults]:
        """Return the result of each request from shared calls, or none if each must run alone.

        That repeats the functions, which is why the option `batched` excludes `sideEffects`.
        """
        try:
            table = self._join(list(chain.from_iterable(requests)))
            if self._guard.is_sample_due() and self._has_dependent_rows(table, context):
                return []
            texts, tensors = self._run_table(table, np.concatenate(owners), context)
        except Exception:  # alone, only the request at fault gets the error
            return []
        results = []
        first = 0
        for count in map(len, owners):
            results.append(
                VectorizedResults(texts and texts[first : first + count], tensors and slice_rows(tensors, first, count))
            )
            first += count
        return results

    def _has_dependent_rows(self, table: Table, context: RunContext) -> bool:
        def preprocess(rows: list[int]) -> Tensors:
            records = [table.select(np.array([row])) for row in rows]
            return self._preprocess_table(self._join(records))[1]

        tensor = self._guard.find_dependent_tensor(preprocess, table.count, self._preprocess_table(table)[1])
        if tensor is not None:
            context.stop_merging(tensor)
        return tensor is not None

    def _run_table(self, table: Table, owners: Array, context: RunContext) -> VectorizedResults:
        """`owners` has the position of each record among all that run together."""
        if self._keeps_state:
            return self._run_groups_in_turn(self._preprocess_groups(_list_groups(table)), owners, context)
        prepared = list(self._preprocess_groups(_list_groups(table)))
        for group, own_rows in prepared:
            unfit = self._find_domain_error(group.table, own_rows, group.arguments, context)
            if unfit is not None:  # the gateway cannot join the outputs of cells with others
                parts = [self._run_on_originals(each, context, unfit) for each, _ in prepared]
                return _join_results(list(chain.from_iterable(parts)))
        groups, rows = _join_rows(prepared)
        outputs = context.members.predict(MemberCall(rows, owners=owners.tolist()))
        if self._last_function is None:
            return VectorizedResults(None, outputs)
        finished = []
        for group in groups:
            own_outputs = outputs if len(groups) == 1 else select_rows(outputs, group.positions)
            finished += self._finish_group(group, own_outputs, context)
        return _join_results(finished)

    def _run_groups_in_turn(
        self, prepared: Iterable[tuple[_Group, Tensors]], owners: Array, context: RunContext
    ) -> VectorizedResults:
        """Finish each group before the next one replaces what its preprocessing has left behind."""
        finished = []
        for group, rows in prepared:
            unfit = self._find_domain_error(group.table, rows, group.arguments, context)
            if unfit is None:
                outputs = context.members.predict(MemberCall(rows, owners=owners[group.positions].tolist()))
                finished += self._finish_group(group, outputs, context)
            else:
                finished += self._run_on_originals(group, context, unfit)
        return _join_results(finished)

    def _run_on_originals(
        self, group: _Group, context: RunContext, unfit: EnsembleError
    ) -> list[tuple[Array, VectorizedResults]]:
        """Like `_finish_group`, with the outputs of the original models."""
        count = group.table.count
        if count > 1 and any(member.runs_alone for member in self.layout.members):
            rows = group.divide(list(np.arange(count)[:, np.newaxis]))
            return list(chain.from_iterable(self._run_on_originals(row, context, unfit) for row in rows))
        outputs = self._to_outputs(self._call_originals(group.table, group.arguments, context, unfit), context, unfit)
        if self._last_function is None:
            return [(group.positions, VectorizedResults(None, outputs))]
        return self._finish_group(group, outputs, context)

    def _preprocess_table(self, table: Table) -> tuple[list[_Group], Tensors]:
        """Return the groups, and the rows of all records in their order."""
        return _join_rows(self._preprocess_groups(_list_groups(table)))

    def _preprocess_groups(self, groups: Sequence[_Group]) -> Iterator[tuple[_Group, dict[str, Array]]]:
        for group in groups:
            try:
                yield group, self._make_batch_rows(group)
            except PermutedRowsError as error:
                yield from self._preprocess_groups(group.divide(error.groups))

    def _make_batch_rows(self, group: _Group) -> dict[str, Array]:
        try:
            return self._make_rows(group.table, group.arguments)
        except UnfitRowsError as unfit:
            raise unfit.error from unfit.__cause__

    def _finish_group(
        self, group: _Group, outputs: Tensors, context: RunContext
    ) -> list[tuple[Array, VectorizedResults]]:
        """Return the positions and the results of a group's parts. There are several if its rows are permuted."""
        try:
            return [(group.positions, self._write_results(group.table, outputs, context))]
        except PermutedRowsError as error:
            parts = zip(group.divide(error.groups), error.groups, strict=True)
        finished = []
        for part, rows in parts:
            if self._keeps_state:
                self._make_batch_rows(part)
            finished += self._finish_group(part, select_rows(outputs, rows), context)
        return finished

    def _write_results(self, table: Table, outputs: Tensors, context: RunContext) -> VectorizedResults:
        values = self._decode_outputs(outputs)
        result = self._call_last_function(values[None], table)
        texts = None
        if context.writes_json or WHOLE_RESULT in context.wanted:
            texts = self._results.dump_batch(result, table.count)
        if context.writes_json and not context.wanted:
            return VectorizedResults(texts, None)
        try:
            tensors = dict(self._results.write_batch(result, table.count))
        except EnsembleError:
            if texts is None:
                raise
            return VectorizedResults(texts, _to_whole_results(texts))
        for member in filter(None, values):
            tensors |= self._make_member_results(values[member], table, member)
        return VectorizedResults(texts, tensors | {name: outputs[name] for name in SIGNAL_OUTPUTS if name in outputs})

    def _make_member_results(self, value: Any, records: RecordArguments, member: str | None) -> Tensors:
        result = self._call_last_function(value, records)
        return name_member_results(self._results.write_batch(result, records.count), member)

    def preprocess(self, inputs: Tensors) -> Tensors:
        """See `BatchTransform.preprocess`."""
        return self._preprocess_table(Items(self.layout.record, inputs))[1]

    def merge(self, inputs: Tensors, outputs: Tensors) -> Tensors:
        """See `BatchTransform.merge`."""
        if self._last_function is None:
            return outputs
        batch = GroupedRecords(self.layout.record, inputs)
        try:
            return batch.map_groups(self._merge_group, outputs)
        except UnfitResultError as error:
            if count_rows(error.tensors) == count_rows(inputs):
                raise
            results = batch.map_groups(self._dump_group, outputs)[WHOLE_RESULT]  # it was that of one group
            raise UnfitResultError(str(error), list(results)) from None

    def _merge_group(self, items: Items, outputs: Tensors) -> dict[str, Array]:
        results: dict[str, Array] = {}
        with self.turn:
            self._restore_state(items)
            for member, value in self._decode_outputs(outputs).items():
                results |= self._make_member_results(value, items, member)
        return results

    def _dump_group(self, items: Items, outputs: Tensors) -> dict[str, Array]:
        with self.turn:
            self._restore_state(items)
            result = self._call_last_function(self._decode_outputs(outputs)[None], items)
        return {WHOLE_RESULT: np.fromiter(self._results.dump_results(result, items.count), object)}

    def _restore_state(self, items: Items) -> None:
        if self.layout.keeps_state:  # another batch may have been preprocessed since
            self._make_rows(items, {})


def _list_groups(table: Table) -> list[_Group]:
    whole = _Group(np.arange(table.count), table, {})
    parts = table.group_by_dtypes()
    return [whole] if parts is None else whole.divide(parts)


def _join_rows(prepared: Iterable[tuple[_Group, dict[str, Array]]]) -> tuple[list[_Group], Tensors]:
    groups, rows = zip(*prepared, strict=True)
    if len(groups) == 1:
        return list(groups), rows[0]
    return list(groups), concatenate(list(rows), [group.positions for group in groups])


def _to_whole_results(texts: Sequence[bytes]) -> Tensors:
    return {WHOLE_RESULT: np.fromiter(texts, object, len(texts))}


def _join_results(finished: Sequence[tuple[Array, VectorizedResults]]) -> VectorizedResults:
    """Return the results of several groups in the order of their records."""
    first = finished[0][1]
    if len(finished) == 1:
        return first
    positions = [rows for rows, _ in finished]
    texts = None
    if first.texts is not None:
        joined = list(chain.from_iterable(result.texts or () for _, result in finished))
        texts = [joined[row] for row in np.argsort(np.concatenate(positions))]
    if first.tensors is None:
        return VectorizedResults(texts, None)
    batches = [dict(result.tensors or {}) for _, result in finished]
    if texts is not None and any(WHOLE_RESULT in batch for batch in batches):
        return VectorizedResults(texts, _to_whole_results(texts))
    return VectorizedResults(texts, concatenate(batches, positions))


def _find_failure(error: Exception, records: Sequence[RecordArguments]) -> RecordFailure:
    """Name a record only if it is alone, or lacks what the sample had. A search would run the functions again."""
    is_alone = len(records) == 1 and records[0].count == 1
    if isinstance(error, EnsembleError):
        for position, record in enumerate(records):
            if record.explain_failure(error) is not None:
                return describe_failure(error, record, position)
    return describe_failure(error, records[0], 0 if is_alone else None)
