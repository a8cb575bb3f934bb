"""The variant of the transform Functions that runs `predict`."""

from __future__ import annotations

import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any

import numpy as np

from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.devices.placement import apply_placement
from ensemble_runtime.functions.archive import PLACEMENT_KEY, read_archive
from ensemble_runtime.functions.layout import MODELS_KEY
from ensemble_runtime.functions.member import concatenate
from ensemble_runtime.functions.predict.batch_guard import BatchGuard
from ensemble_runtime.functions.predict.devices import prepare_placement
from ensemble_runtime.functions.predict.recognition import Recognizer
from ensemble_runtime.functions.predict.router import RecordCalls, ReplacedModelError, Router
from ensemble_runtime.functions.predict.routes import list_routes
from ensemble_runtime.functions.predict.state import ModelState
from ensemble_runtime.functions.project.loading import load_project
from ensemble_runtime.functions.records import Items
from ensemble_runtime.functions.result_values import split_result
from ensemble_runtime.functions.row_order import check_row_order
from ensemble_runtime.functions.splits import CallsSplit
from ensemble_runtime.functions.structures import pad_rows
from ensemble_runtime.functions.transform import SavedRecordFunctions
from ensemble_runtime.tables.frames import group_rows
from ensemble_runtime.transforms.base import (
    Array,
    InvalidItemError,
    Split,
    Tensors,
    TransformContext,
    TransformError,
)
from ensemble_runtime.transforms.chain import count_rows
from ensemble_runtime.transforms.records import ON_ORIGINALS, Members, Outcome, RunContext
from ensemble_runtime.verification.known_outputs import KnownOutputs

_NAME = "predict"


class PredictFunction(SavedRecordFunctions):
    """Runs the function once for each record, or for several if it is batched."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        assert self.layout.predict is not None
        self._is_batched = self.layout.predict.is_batched
        self._digests = self.layout.predict.digests
        self.shares_calls = self._is_batched and not self.layout.predict.runs_alone
        routes = list_routes(self.layout, self._rows)
        self.fast_members = frozenset(route.member.member for route in routes if route.call.is_fast)
        routed = {route.call.model for route in routes}
        models = {name: model for name, model in self._objects[MODELS_KEY].items() if name in routed}
        self._router = Router(models, routes, {name: ModelState(model) for name, model in models.items()})
        self._router.install()
        self._recognizer = self._load_project()
        json_names = {spec.name for spec in context.items.outputs if spec.is_json}
        self._guard = BatchGuard(json_names, list_varying_keys=options.list_varying_keys)
        self._replaced: tuple[Transformable | None, frozenset[str]] = (None, frozenset())
        """The latest result of `find_replaced_members`, with its argument."""
        self._latest_rows: dict[str, Array] = {}
        """For `split`: real rows of each input."""

    def _load_project(self) -> Recognizer | None:
        assert self.layout.predict is not None
        identities = self.layout.predict.identities
        if identities is None:
            return None
        methods: dict[str, set[str]] = {}
        for call in self.layout.predict.calls:
            methods.setdefault(call.model, set()).add(call.method)
        with apply_placement(self._objects[PLACEMENT_KEY]):
            root = load_project(self.context.files)
        recognizer = Recognizer(identities, methods, str(root), self._router.attach)
        recognizer.attach_loaded_models()
        return recognizer

    def _read_objects(self, root: zipfile.Path) -> Mapping[str, Any]:
        assert self.layout.predict is not None
        placement = prepare_placement(self.layout.predict, self.context.device)
        return read_archive(root, 1, placement, self.context.files)[1]

    def find_replaced_members(self, ensemble: Transformable | None) -> frozenset[str]:
        """See `RecordTransform.find_replaced_members`."""
        if ensemble is not None and ensemble is not self._replaced[0]:
            names = set()
            for member in ensemble.members:
                if member.model.sha256 not in (None, self._digests.get(member.name)):
                    names.add(member.name)
            self._replaced = ensemble, frozenset(names)
        return self._replaced[1]

    def run_group(self, items: Sequence[Tensors], context: RunContext) -> Iterator[Outcome]:
        """See `RecordTransform.run_group`."""
        results = None
        if self.shares_calls and len(items) > 1 and context.can_merge():
            with suppress(InvalidItemError, TransformError):  # alone, only the record at fault gets the error
                results = self._run_guarded_batch(items, context)
        yield from super().run_group(items, context) if results is None else results

    def _run_guarded_batch(self, items: Sequence[Tensors], context: RunContext) -> list[Tensors] | None:
        run = partial(self.run_records, context=context)
        results = run(items)
        output = self._guard.find_dependent_output(run, items, results)
        if output is None:
            return results
        context.stop_merging(output)
        return None

    def _run(self, records: Sequence[Items], context: RunContext) -> list[Tensors]:
        if not self._is_batched:
            result = self._call_predict(partial(self._make_argument, records[0], _NAME), context)
            return [self._results.write_record(result, context.wanted)]

        results: dict[int, Tensors] = {}
        for positions in self._group_records(records):
            batch = [records[position] for position in positions]
            results.update(zip(positions, self._run_batch(batch, context), strict=True))
        return [results[position] for position in range(len(records))]

    def _group_records(self, records: Sequence[Items]) -> list[Sequence[int]]:
        """Return the positions of the records that get the same dtypes."""
        groups = None
        if self.layout.takes_frames and len(records) > 1:
            groups = group_rows(self.layout.record.columns, _join_tensors(records))
        return [range(len(records))] if groups is None else [rows.tolist() for rows in groups]

    def _run_batch(self, records: Sequence[Items], context: RunContext) -> list[Tensors]:
        if self.layout.takes_frames:
            with closing(Items(self.layout.record, _join_tensors(records))) as items:
                result = self._call_predict(partial(self._make_argument, items, _NAME), context)
        else:
            result = self._call_predict(lambda: [self._make_argument(each, _NAME) for each in records], context)
        check_row_order(result, len(records))
        # A result that does not fit may be due to another record of the batch, so each then runs alone.
        wanted = context.wanted if len(records) == 1 else frozenset()
        return [self._results.write_record(value, wanted) for value in split_result(result, len(records))]

    def _call_predict(self, make_argument: Callable[[], Any], context: RunContext) -> Any:
        """Return the function's result. If it fails after a member has computed, the own methods decide.

        A member's output has no gradient, and may lack a method of the original's class.
        """
        replaced = self.find_replaced_members(context.read_ensemble() or self.context.ensemble)
        if ON_ORIGINALS not in context.wanted:
            calls = RecordCalls(context.members, replaced)
            try:
                return self._call_routed(calls, make_argument())
            except TransformError:
                if replaced or not calls.has_used_members:
                    raise
        return self._call_routed(RecordCalls(context.members.without_outputs(), replaced), make_argument())

    def _call_routed(self, calls: RecordCalls, argument: Any) -> Any:
        if self._recognizer is not None:
            self._recognizer.watch_classes()
        try:
            with self._router.activate(calls):
                return self._call(_NAME, self._last_function, argument, is_reading_item=True)
        except ReplacedModelError as error:
            raise TransformError(str(error)) from None

    def split(self, item: Tensors, wanted: frozenset[str]) -> Split:
        """See `Transform.split`. `optimize` needs all rows before any output, so they are those of the own methods."""

        def run(members: Members) -> Tensors:
            with self.turn:
                return self.run_records([item], RunContext(wanted, members))[0]

        recorder = KnownOutputs(())
        run(recorder)
        calls = [call.rows for call in recorder.unknown_calls]
        for rows in calls:
            self._latest_rows.update(rows)

        def finish(outputs: list[Tensors]) -> Tensors:
            return run(KnownOutputs(list(zip(calls, outputs, strict=True)), is_reduced_precision=True))

        return CallsSplit(list(map(self._fill_inputs, calls)), finish)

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
