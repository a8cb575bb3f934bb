"""The variant of the transform Functions that runs `predict`."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import closing
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.compare.outputs import relative_difference
from ensemble_runtime.compare.tolerances import COMPILED_HALF
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.functions.member import concatenate
from ensemble_runtime.functions.predict.proxies import connect_proxies
from ensemble_runtime.functions.predict.router import MemberRouter, OriginalRouter, OriginalUnavailable, Routes
from ensemble_runtime.functions.predict.threads import RecordThreads, Request
from ensemble_runtime.functions.predict.whole import call_whole
from ensemble_runtime.functions.records import Items
from ensemble_runtime.functions.result_values import split_result
from ensemble_runtime.functions.row_order import check_row_order
from ensemble_runtime.functions.splits import CallsSplit
from ensemble_runtime.functions.structures import pad_rows
from ensemble_runtime.functions.transform import SavedRecordFunctions, call_function
from ensemble_runtime.tables.frames import group_rows
from ensemble_runtime.transforms.base import Array, Split, Tensors, TransformContext, TransformError
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import ON_ORIGINALS, MemberCall, RunContext, Steps, advance_steps

_NAME = "predict"


class PredictFunction(SavedRecordFunctions):
    """Runs the function once for each record, or for several if it is batched."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        assert self.layout.predict is not None
        self._is_batched = self.layout.predict.is_batched
        self.takes_batches = self._is_batched and not self.layout.predict.runs_alone
        self.is_whole = getattr(self._last_function, "func", None) is call_whole
        self._routes = Routes(self.layout, self._rows)
        self._threads = RecordThreads()
        self._latest_context = RunContext(frozenset())
        self._latest_rows: dict[str, Array] = {}
        """For `split`: real rows of each input."""
        connect_proxies(self._objects, self._create_original_router)

    def _create_original_router(self) -> OriginalRouter:
        return OriginalRouter(partial(self._load_original, context=self._latest_context))

    def _run(self, records: Sequence[Items], context: RunContext) -> Steps:
        if not self._is_batched:
            result = yield from self._call_predict(self._make_argument(records[0], _NAME), context)
            return [self._results.write_record(result, context.wanted)]

        results: dict[int, Tensors] = {}
        for positions in self._group_records(records):
            batch = [records[position] for position in positions]
            results.update(zip(positions, (yield from self._run_batch(batch, context)), strict=True))
        return [results[position] for position in range(len(records))]

    def _group_records(self, records: Sequence[Items]) -> list[Sequence[int]]:
        """Return the positions of the records that get the same dtypes."""
        groups = None
        if self.layout.takes_frames and len(records) > 1:
            groups = group_rows(self.layout.record.columns, _join_tensors(records))
        return [range(len(records))] if groups is None else [rows.tolist() for rows in groups]

    def _run_batch(self, records: Sequence[Items], context: RunContext) -> Steps:
        if self.layout.takes_frames:
            with closing(Items(self.layout.record, _join_tensors(records))) as items:
                result = yield from self._call_predict(self._make_argument(items, _NAME), context)
        else:
            result = yield from self._call_predict([self._make_argument(each, _NAME) for each in records], context)
        check_row_order(result, len(records))
        # A result that does not fit may be due to another record of the batch, so each then runs alone.
        wanted = context.wanted if len(records) == 1 else frozenset()
        return [self._results.write_record(value, wanted) for value in split_result(result, len(records))]

    def _call_predict(self, argument: Any, context: RunContext) -> Generator[MemberCall, Tensors, Any]:
        self._latest_context = context
        load = partial(self._load_original, context=context)

        def call(request: Request) -> Any:
            uses_originals = ON_ORIGINALS in context.wanted
            router = OriginalRouter(load) if uses_originals else MemberRouter(load, self._routes, request)
            try:
                with router.activate():
                    return call_function(_NAME, self._last_function, argument, is_reading_item=True)
            except OriginalUnavailable as error:
                raise TransformError(str(error)) from error

        return self._threads.run(call, context.should_abort)

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`. `optimize` needs all rows before any output, so they are those of the originals."""
        calls, _ = self._replay(item, wanted, [])
        for call in calls:
            self._latest_rows.update(call.rows)

        def finish(outputs: list[Tensors]) -> Tensors:
            return self._replay(item, wanted, list(zip(calls, outputs, strict=True)))[1]

        return CallsSplit([self._fill_inputs(call.rows) for call in calls], finish)

    def _replay(
        self, item: Tensors, wanted: frozenset[str], answered: Sequence[tuple[MemberCall, Tensors]]
    ) -> tuple[list[MemberCall], Tensors]:
        """Return the calls and the result of an item. A call that is unlike the answered one runs on the original."""
        calls: list[MemberCall] = []
        with self.turn, closing(self.run_records([item], RunContext(wanted))) as steps:
            step = advance_steps(steps, None)
            while isinstance(step, MemberCall):
                outputs: Tensors = {}
                if len(calls) < len(answered) and _are_similar_rows(step.rows, answered[len(calls)][0].rows):
                    outputs = answered[len(calls)][1]
                calls.append(step)
                step = advance_steps(steps, outputs)
        return calls, step[0]

    def _fill_inputs(self, rows: Tensors) -> Tensors:
        """Return the rows of a call with real values for the other members too, which may be calibrated on them."""
        count = count_rows(rows)
        filled = {}
        for spec in self.context.parts.inputs:
            no_rows = np.zeros((0, *map(abs, spec.shape)), spec.numpy)
            filled[spec.name] = pad_rows(self._latest_rows.get(spec.name, no_rows), count)[:count]
        return filled | dict(rows)


def _join_tensors(records: Sequence[Items]) -> Tensors:
    return concatenate([dict(record.tensors) for record in records])


def _are_similar_rows(rows: Tensors, others: Tensors) -> bool:
    """Return whether rows differ only as much as an earlier member's precision explains."""
    if rows.keys() != others.keys():
        return False
    tolerance = COMPILED_HALF.relative
    return all(relative_difference([others[name]], [values], tolerance) <= tolerance for name, values in rows.items())
