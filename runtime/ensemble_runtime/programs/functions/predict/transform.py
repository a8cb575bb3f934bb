"""The variant of the transform Functions that runs `predict`.

Such a function calls its models itself, so it cannot be divided into steps. It runs whole, from a pickle or from its
source, on the device of its process, and the `router` intercepts the calls that have a member.
"""

from __future__ import annotations

import time
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from copy import deepcopy
from dataclasses import replace
from itertools import chain
from typing import Any, cast

import numpy as np

from ensemble_runtime.checks.batching import Batch, BatchGuard
from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import Transformable
from ensemble_runtime.data.tables.file_values import capture_files
from ensemble_runtime.data.tables.frames import group_rows
from ensemble_runtime.data.tables.sent_records import Params
from ensemble_runtime.errors import DeviceUnavailableError
from ensemble_runtime.models.devices.placement import Placement, apply_placement
from ensemble_runtime.programs.functions.inputs.record_arguments import Items, RecordArguments, join_tensors
from ensemble_runtime.programs.functions.inputs.sent_frames import group_records
from ensemble_runtime.programs.functions.inputs.sent_records import SentRecord
from ensemble_runtime.programs.functions.layout import MODELS_KEY, ModuleLayout, PredictLayout, Record
from ensemble_runtime.programs.functions.pickled.archive import PLACEMENT_KEY, read_archive
from ensemble_runtime.programs.functions.pickled.signatures import has_params, unwrap_function
from ensemble_runtime.programs.functions.predict.modules import ProgramModules
from ensemble_runtime.programs.functions.predict.recognition import Recognizer
from ensemble_runtime.programs.functions.predict.router import RecordCalls, ReplacedModelError, Router
from ensemble_runtime.programs.functions.predict.routes import Route, list_routes
from ensemble_runtime.programs.functions.predict.state import ModelState
from ensemble_runtime.programs.functions.predict.whole import stand_for_workers
from ensemble_runtime.programs.functions.process.surroundings import Surroundings
from ensemble_runtime.programs.functions.project.entry import get_project_function
from ensemble_runtime.programs.functions.project.loading import load_project
from ensemble_runtime.programs.functions.results.row_order import PermutedRowsError, check_row_order
from ensemble_runtime.programs.functions.results.writer import RecordResult
from ensemble_runtime.programs.functions.splits import CallsSplit
from ensemble_runtime.programs.functions.structures import pad_rows
from ensemble_runtime.programs.functions.transform import (
    RequestOutcome,
    Requests,
    SavedRecordFunctions,
    describe_failure,
)
from ensemble_runtime.programs.transforms.base import (
    Array,
    Split,
    Tensors,
    TransformContext,
    TransformError,
)
from ensemble_runtime.programs.transforms.chain import count_rows
from ensemble_runtime.programs.transforms.worker_interface import Members, RunContext
from ensemble_runtime.programs.verification.known_outputs import KnownOutputs

_NAME = "predict"


class PredictFunction(SavedRecordFunctions):
    """Runs the function once for each record, or for several if it is batched."""

    def __init__(self, options: FunctionsOptions, context: TransformContext) -> None:
        super().__init__(options, context)
        assert self.layout.predict is not None
        self._is_batched = self.layout.predict.is_batched
        self._digests = self.layout.predict.digests
        self.is_vectorized = self._is_batched and not self.layout.predict.runs_alone
        self.shares_calls = self.is_vectorized and not options.side_effects
        self.modules = ProgramModules(self._select_modules())
        routes = self._select_routes()
        self.fast_members = frozenset(route.member.member for route in routes if route.call.is_fast)
        self.calls_members = bool(routes or self.modules.layouts)
        models = self._select_models({route.call.model for route in routes})
        states = {name: ModelState(model) for name, model in models.items()}
        has_all_routes = len(routes) == len(self.layout.members)
        self._router = Router(models, routes, states, self.modules, has_all_routes=has_all_routes)
        self._router.install()
        self._recognizer = self._load_project()
        self._guard = self._create_guard()
        self._replaced: tuple[Transformable | None, frozenset[str]] = (None, frozenset())
        """The latest result of `find_replaced_members`, with its argument."""
        self._latest_rows: dict[str, Array] = {}
        """For `split`: real rows of each input."""
        self.before_call: Callable[[], bool] | None = None
        """A worker's hook before each call of the function, until it returns False."""

    def _select_modules(self) -> dict[str, ModuleLayout]:
        """Return the modules that run on a GPU: all if this process has one, and otherwise those with cells there."""
        assert self.layout.predict is not None
        modules = self.layout.predict.modules
        config = self.context.ensemble
        if self.context.device != "cpu":
            return modules
        if not isinstance(config, RuntimeConfig):
            return {}
        members = {config.cells[cell].member for cell in config.list_module_cells()}
        return {name: module for name, module in modules.items() if module.member in members}

    def _select_routes(self) -> list[Route]:
        """Return the routes of the members that compute rows, without those that only stand for something."""
        assert self.layout.predict is not None
        names = {name for name, model in self._objects[MODELS_KEY].items() if model is not stand_for_workers}
        names.update(self.layout.predict.identities or ())
        names -= self.modules.layouts.keys()
        names -= {name for name, module in self.layout.predict.modules.items() if not module.is_exported}
        routes = [route for route in list_routes(self.layout, self._rows) if route.call.model in names]
        members = {route.member.member for route in routes}
        return [replace(route, siblings=tuple(filter(members.__contains__, route.siblings))) for route in routes]

    def _select_models(self, routed: set[str]) -> dict[str, Any]:
        """Return the pickled models that have a route, or that are modules."""
        models = {}
        for name, model in self._objects[MODELS_KEY].items():
            if name in self.modules.layouts and model is not stand_for_workers:
                from ensemble_runtime.models.devices.torch_placement import unwrap_module  # it imports torch

                models[name] = unwrap_module(model)
            elif name in routed:
                models[name] = model
        return models

    def _create_guard(self) -> BatchGuard:
        json_names = {spec.name for spec in self.context.items.outputs if spec.is_json}
        return BatchGuard(
            time.monotonic, holds_results=True, json_names=json_names, list_varying_keys=self.options.list_varying_keys
        )

    def _load_project(self) -> Recognizer | None:
        assert self.layout.predict is not None
        identities = self.layout.predict.identities
        if identities is None:
            return None
        methods: dict[str, set[str]] = {}
        for call in self.layout.predict.calls:
            methods.setdefault(call.model, set()).add(call.method)
        identities = dict(identities)
        for name, module in self.modules.layouts.items():
            assert module.identity is not None
            identities[name] = module.identity
            methods[name] = {module.method}
        with apply_placement(self._objects[PLACEMENT_KEY]):
            root = load_project(self.context.files, self.options.variables, Surroundings.from_options(self.options))
        if has_params(unwrap_function(get_project_function())):
            self._functions_with_params.add(_NAME)
        recognizer = Recognizer(identities, methods, str(root), self._router)
        recognizer.attach_loaded_models()
        return recognizer

    def attach_loaded_models(self) -> None:
        """Recognize the models that a project has loaded since its import."""
        if self._recognizer is not None:
            self._recognizer.attach_loaded_models()

    def keep_own_devices(self) -> None:
        """Let the code choose its devices, unless it names further GPUs. A placement would slow each operator."""
        assert self.layout.predict is not None
        gpu = self.layout.predict.gpu
        if gpu is None or not gpu.uses_other_gpus:
            self._placement = None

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

    def run_requests(self, requests: Requests, context: RunContext) -> Iterator[RequestOutcome]:
        """See `SavedRecordFunctions.run_requests`."""
        merged = self._run_merged(requests, context) if len(requests) > 1 else None
        first = 0
        for records in requests:
            if merged is None:
                yield self._run_request(records, first, context)
            else:
                yield self._write_results(records, merged[first : first + len(records)], context)
            first += len(records)

    def _run_request(self, records: Sequence[RecordArguments], first: int, context: RunContext) -> RequestOutcome:
        """Run the records of one request, which begin at a position among all that run together."""
        context.members.position = first
        if self.is_vectorized:
            try:
                return self._write_results(records, self._call_vectorized(records, context), context)
            except Exception as error:  # the worker reports it, and continues with the next request
                return describe_failure(error, records[0], 0 if len(records) == 1 else None)

        results = []
        for position, record in enumerate(records):
            context.members.position = first + position
            try:
                results.append(self._results.write(self._call_with_record(record, context), context))
            except Exception as error:
                return describe_failure(error, record, position)
            finally:
                record.close()
        return results

    def _write_results(
        self, records: Sequence[RecordArguments], values: Sequence[Any], context: RunContext
    ) -> RequestOutcome:
        results: list[RecordResult] = []
        try:
            for value in values:
                results.append(self._results.write(value, context))
        except Exception as error:
            return describe_failure(error, records[len(results)], len(results))
        return results

    def _call_with_record(self, record: RecordArguments, context: RunContext) -> Any:
        if self._is_batched:
            return self._call_with_batch([record], context)[0]
        return self._call_predict(self._make_argument([record], is_last=True), record.params, context)

    def _run_merged(self, requests: Requests, context: RunContext) -> list[Any] | None:
        """Return the values of several requests from shared calls, or None if each request must run alone.

        That repeats the function, which is why one with side effects never shares a call.
        """
        if not context.can_merge():
            return None
        records = list(chain.from_iterable(requests))
        context.members.position = 0
        try:
            values = self._call_vectorized(records, context)
            output = self._find_dependent_output(records, context)
        except Exception:  # alone, only the request at fault gets the error
            return None
        if output is None:
            return values
        context.stop_merging(output)
        return None

    def _find_dependent_output(self, records: Sequence[RecordArguments], context: RunContext) -> str | None:
        def run(positions: list[int]) -> Batch:
            values = self._call_vectorized([records[position] for position in positions], context)
            results = [self._results.write_record(value, frozenset()) for value in values]
            return {name: [result[name] for result in results] for name in results[0]}

        return self._guard.find_dependent_tensor(run, len(records)) if self._guard.is_sample_due() else None

    def _call_vectorized(self, records: Sequence[RecordArguments], context: RunContext) -> list[Any]:
        """Return the value of each record, from one call for each group with the same dtypes and `params`."""
        groups = self._group_records(records)
        values: list[Any] = [None] * len(records)
        while groups:
            positions = groups.pop()
            try:
                own_values = self._call_with_batch([records[position] for position in positions], context)
            except PermutedRowsError as error:
                if self.options.side_effects:
                    raise
                groups += [np.take(positions, rows).tolist() for rows in error.groups]
                continue
            if groups:  # the next call may reuse the memory or the files of this result
                own_values = deepcopy(capture_files(own_values))
            for position, value in zip(positions, own_values, strict=True):
                values[position] = value
        return values

    def _group_records(self, records: Sequence[RecordArguments]) -> list[list[int]]:
        by_params: dict[object, list[int]] = {}
        for position, record in enumerate(records):
            by_params.setdefault((type(record), repr(record.params)), []).append(position)
        if not self.layout.takes_frames or len(records) == 1:
            return list(by_params.values())

        groups = []
        for positions in by_params.values():
            for rows in _group_by_dtypes(self.layout.record, [records[position] for position in positions]):
                groups.append(np.take(positions, rows).tolist())
        return groups

    def _call_with_batch(self, records: Sequence[RecordArguments], context: RunContext) -> list[Any]:
        if self.layout.takes_frames:
            argument = self._make_argument(records)
        else:
            argument = [self._make_argument([record]) for record in records]
        result = self._call_predict(argument, records[0].params, context)
        check_row_order(result, len(records))
        return self._results.split_batch(result, len(records))

    def run_frame(self, frame: Any, context: RunContext) -> Tensors | list[RecordResult]:
        """Call a vectorized function once. Return whole outputs if that is possible, and else each row's result.

        Raises:
            EnsembleError: The function has failed, or has permuted its rows.
        """
        count = len(frame)
        result = self._call_predict(frame, None, context)
        check_row_order(result, count)
        has_columns = not isinstance(result, list | tuple)
        if has_columns and not context.writes_json:
            with suppress(TransformError):
                return self._results.write_batch(result, count)
        return [self._results.write(value, context) for value in self._results.split_batch(result, count)]

    def _call_predict(self, argument: Any, params: Params, context: RunContext) -> Any:
        try:
            with self.route_calls(context):
                return self._call(_NAME, self._last_function, argument, params=params, is_first=True)
        except ReplacedModelError as error:
            raise TransformError(str(error)) from None

    def route_calls(self, context: RunContext) -> AbstractContextManager[None]:
        """Return the block in which the calls of the models reach their members, for one run of the code."""
        calls = self._begin_run(context)
        return nullcontext() if calls is None else self._router.activate(calls)

    def keep_routing_calls(self, context: RunContext) -> None:
        """Like `route_calls`, before each of the runs that overlap in an ASGI app."""
        calls = self._begin_run(context)
        if calls is not None:
            self._router.keep_active(calls)

    def _begin_run(self, context: RunContext) -> RecordCalls | None:
        if self.before_call is not None and not self.before_call():
            self.before_call = None
        if not self.calls_members:
            return None
        if self._recognizer is not None:
            self._recognizer.watch_classes()
        replaced = self.find_replaced_members(context.read_ensemble() or self.context.ensemble)
        return RecordCalls(context.members, replaced)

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


def _group_by_dtypes(layout: Record, records: Sequence[RecordArguments]) -> Sequence[Any]:
    """Return the positions of the records that get the same dtypes. All are JSON, or all are tensors."""
    if isinstance(records[0], SentRecord):
        return group_records(cast(Sequence[SentRecord], records))
    return group_rows(layout.columns, join_tensors(cast(Sequence[Items], records))) or [range(len(records))]


def prepare_placement(layout: PredictLayout, device: str) -> Placement:
    """Return the placement in which the program is loaded and called. On a GPU, restore the user's TF32 flags.

    Raises:
        DeviceUnavailableError: torch cannot use the GPU.
    """
    if device == "cpu":
        return Placement(widens_halves=layout.widens_halves)
    import torch

    if not torch.cuda.is_available():
        raise DeviceUnavailableError("function 'predict' needs a GPU, which torch cannot use; run `ensemblectl doctor`")
    if layout.gpu is None:  # the user has added the option `gpu`
        return Placement(device)
    torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32 = layout.gpu.tf32_flags
    return Placement(device, is_original=not layout.gpu.uses_other_gpus)
