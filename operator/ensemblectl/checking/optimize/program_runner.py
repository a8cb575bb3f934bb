"""Runs a saved program on records with its modules in any precisions, and times them. The process has a GPU.

The modules are loaded, called and timed by the code of a server's GPU process and of its profiles.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Sequence
from pathlib import Path

import numpy as np
import torch

from ensemble_runtime.checks.json_leaves import clear_json_parts
from ensemble_runtime.commands.profiling.modules import can_share_batches, measure_batch
from ensemble_runtime.config import Member, Precision
from ensemble_runtime.config.call_outcomes import CallOutcome
from ensemble_runtime.config.transforms.spec import list_module_members
from ensemble_runtime.config.verification import SAMPLES_KEY
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import DataError, EnsembleError, ModelInvalidError
from ensemble_runtime.models.backends.checks import classify_errors, is_out_of_memory
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.metrics import Array
from ensemble_runtime.models.modules.batches import Call
from ensemble_runtime.models.modules.executor import ModuleExecutor
from ensemble_runtime.models.modules.runner import ModuleRunner
from ensemble_runtime.models.modules.trees import Tree
from ensemble_runtime.programs.calls.module_calls import ModuleCalls, Results
from ensemble_runtime.programs.calls.module_loading import GPU, HostedModule, host_modules
from ensemble_runtime.programs.functions.predict.modules import LoadedModule
from ensemble_runtime.programs.functions.predict.transform import PredictFunction
from ensemble_runtime.programs.transforms.base import Tensors, take_row
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.transforms.worker_interface import RunContext
from ensemble_runtime.programs.verification.known_outputs import OwnMethods
from ensemblectl.checking.optimize.commands import OptimizationRequest
from ensemblectl.checking.tuning.item_results import ItemReader, arrange_results, declare_decision
from ensemblectl.checking.tuning.trials import TrialResult

_TIMED_ROWS = 16
"""The size of a timed batch. With a single record, a large GPU mostly waits in any precision."""
_MAX_CAPTURED_SHAPES = 8
"""With more shapes, as texts have, each occurs too rarely in one run to repay its capture."""


class _TrialBackend:
    """A `ModuleBackend` that computes every call, one record at a time."""

    device = "cuda"
    outcome = CallOutcome.ENGINE

    def __init__(self) -> None:
        self.executor = ModuleExecutor(GPU, returns_to_host=False)
        self.rows = Counter[str]()
        """By module, the rows that it has computed."""
        self._shapes: dict[str, set[Hashable]] = defaultdict(set)

    def warm_up(self) -> None:
        """Do nothing, because the common shapes are captured on demand."""

    def can_compute(self, loaded: LoadedModule) -> bool:
        return loaded.layout.member in self.executor.runners

    def compute(self, members: Sequence[str], arguments: Tree, call_own_method: Callable[[], object]) -> Results:
        call = Call(tuple(member for member in members if member in self.executor.runners), arguments)
        for member in call.members:
            self.rows[member] += max(1, arguments.count_rows())
            self._shapes[member].add(arguments.describe_shapes())
            self.executor.runners[member].captures_on_demand = len(self._shapes[member]) <= _MAX_CAPTURED_SHAPES
        self.executor.run(call)
        return call.results


class ProgramRunner:
    """Its methods raise `EnsembleError` if the program or a module fails."""

    def __init__(self, request: OptimizationRequest, cache: Path) -> None:
        """Load the program."""
        items = request.items
        assert items is not None and request.program is not None
        files = fetch_transform_files(items, cache)
        if request.program.samples is not None:
            files[SAMPLES_KEY] = fetch(request.program.samples, cache)
        chain = load_chain(items, files, device=str(GPU))
        (function,) = chain.transforms
        assert isinstance(function, PredictFunction)
        self._function = function
        self._has_cells = function.options.gpu is None
        self._modules_of = {name: [name] for name in list_module_members(items)}
        """By member. With GPU code of the program's own, the only member stands for all modules."""
        if not self._has_cells:
            self._modules_of = {items.members[0].name: [layout.member for layout in function.modules.layouts.values()]}
        names = [name for own in self._modules_of.values() for name in own]
        if not names:
            raise ModelInvalidError(
                "the program has no torch module with a member; the report of `save` has the reason"
            )

        self._hosted = host_modules(chain, items, files, names)
        self.members = [member for member in request.config.members if member.name in self._modules_of]
        self._batch_limits = {cell.member: cell.batch_size for cell in request.config.cells}
        self.outputs = []
        """The specs of the results that are compared."""
        for spec in chain.signature.outputs:
            if not spec.on_request and () not in function.options.list_varying_keys(spec.name):
                self.outputs.append(declare_decision(spec))
        self._reader = ItemReader(items.batches, chain.signature.inputs)
        self._backend = _TrialBackend()
        self._records = 0
        self._runners: dict[tuple[str, Precision], ModuleRunner] = {}
        self._batches: dict[Hashable, Tree] = {}
        self._costs: dict[Hashable, tuple[float, int]] = {}

    def describe_architecture(self, member: Member) -> Hashable:
        """Return what is equal for the members that are folds of one network."""
        return tuple(self._hosted[name].describe_architecture() for name in self._modules_of[member.name])

    def explain_unchanged(self, member: Member, precision: Precision) -> str | None:
        """Return why a precision would change nothing that is worth a trial, or None."""
        halves = set()
        for name in self._modules_of[member.name]:
            hosted = self._hosted[name]
            half = hosted.convention.find_half_precision(hosted.loaded.module)
            is_changed = hosted.convention.with_precision(precision, hosted.loaded.module) != hosted.convention
            if is_changed and half in (None, precision):
                return None
            halves.add((half or precision).value)
        return f"the program computes in {' and '.join(sorted(halves))} itself"

    def run_records(self, members: Sequence[Member], records: Array, on_progress: Callable[[int], None]) -> Outputs:
        """Return the results of some records in their order, with each member in its `precision`."""
        for member in members:
            for name in self._modules_of[member.name]:
                self._backend.executor.add_runner(self._provide_runner(name, member))
        # A new handler has no outputs of other precisions, which the program may have left unread.
        self._function.modules.handler = ModuleCalls(self._function.modules, self._backend).call_module
        results = []
        for inputs, numbers, positions in self._reader.read_batches(np.sort(records)):
            for number, position in zip(numbers, positions, strict=True):
                results.append(self._run_record(take_row(inputs, position), number))
                on_progress(len(results))
        return arrange_results(records, results, self.outputs)

    def _provide_runner(self, name: str, member: Member) -> ModuleRunner:
        """A runner keeps its graphs for all runs."""
        key = name, member.precision
        if key not in self._runners:
            self._runners[key] = self._hosted[name].create_runner(member.model_copy(update={"name": name}), 1)
        return self._runners[key]

    def _run_record(self, item: Tensors, number: int) -> Tensors:
        """Return a record's result as a batch, without the parts that vary, such as a timestamp."""
        self._records += 1
        try:
            (result,) = self._function.run_records([item], RunContext(frozenset(), OwnMethods()))
        except EnsembleError as error:
            raise DataError(f"--data: record {number + 1}: {error}") from error
        batch = {}
        for spec in self.outputs:
            values = result[spec.name]
            if spec.is_json:
                kept = clear_json_parts(json.loads(values.item()), self._function.options.list_varying_keys(spec.name))
                values = np.full(values.shape, json.dumps(kept).encode())
            batch[spec.name] = values[np.newaxis].copy()
        return batch

    def measure_cost(self, member: Member) -> TrialResult:
        """Return a member's device time for a record, and its memory. Some records have run before."""
        seconds = 0.0
        memory_bytes = 0
        for name in self._modules_of[member.name]:
            hosted = self._hosted[name]
            key = hosted.describe_architecture(), member.precision
            if key not in self._costs:
                with classify_errors(f"member '{member.name}'", EnsembleError):
                    self._costs[key] = self._time_module(hosted, member)
            row_seconds, working_bytes = self._costs[key]
            seconds += row_seconds * max(1, self._backend.rows[name]) / self._records
            memory_bytes += hosted.weight_bytes + working_bytes
        return TrialResult([], seconds, memory_bytes)

    def _time_module(self, hosted: HostedModule, member: Member) -> tuple[float, int]:
        """Return the seconds of a row, and the working memory. The first precision chooses the batch for all."""
        architecture = hosted.describe_architecture()
        if architecture not in self._batches:
            self._batches[architecture] = self._choose_batch(hosted, member)
        batch = self._batches[architecture]
        rows = max(1, batch.count_rows())
        seconds, working_bytes = measure_batch(hosted.create_runner(member, rows), batch)
        torch.cuda.empty_cache()
        return seconds / rows, working_bytes

    def _choose_batch(self, hosted: HostedModule, member: Member) -> Tree:
        """Return a full batch if a cell would form one and it fits the GPU, and otherwise a single call."""
        example = hosted.list_examples()[0]
        rows = min(_TIMED_ROWS, self._batch_limits[member.name])
        runner = hosted.create_runner(member, rows)
        if not self._has_cells or example.count_rows() >= rows or not can_share_batches(runner, example):
            return example
        batch = example.repeat_first_row(rows)
        try:
            with runner.use_stream():
                runner.call_eagerly(batch)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            return example
        return batch
