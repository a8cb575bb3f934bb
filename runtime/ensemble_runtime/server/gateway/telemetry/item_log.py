"""The prediction log of an ensemble with transforms: the items that clients sent, and the results that they received.

A sampled request takes these steps:

1. If the transforms keep the outputs, those of each member are copied when the arena frees the rows.
2. At its outcome, the request joins the backlog, which keeps its `ItemLease` alive. The response does not wait.
3. A thread replaces each large value with its digest, and copies the others. Nothing writes the lease any more.
4. The event loop appends the samples to the buffer, from which `PredictionLogger` writes them.

The backlog holds `serving.maxBodyMib`, or one request of any size. Only the event loop changes it and the counters.

The sampling and the files are those of `prediction_log`. Only these steps are separate, because a row is small enough
for the event loop to copy, and an item may be a scan.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.prediction_log import (
    PredictionLog,
    format_file_column,
    format_input_column,
    format_output_column,
)
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import find_functions_options, is_batched, keeps_outputs, runs_records
from ensemble_runtime.data.tables.column_values import RowIds, spell_id
from ensemble_runtime.data.tables.columns import find_columns
from ensemble_runtime.data.tables.json_values import decode_file
from ensemble_runtime.data.tables.sent_records import unpack_record, view_record
from ensemble_runtime.programs.transforms.base import Tensors, add_batch_axis
from ensemble_runtime.programs.transforms.validation import has_shape
from ensemble_runtime.programs.transforms.worker_interface import WHOLE_RESULT, join_whole_result
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease, RequestOptions
from ensemble_runtime.server.dispatch.transforms.leases import ItemLease, TaskResult
from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters
from ensemble_runtime.server.gateway.telemetry.prediction_log import (
    OBJECT_BYTES,
    Cells,
    Column,
    LoggedSample,
    PredictionLogger,
    copy_cells,
    list_output_columns,
    measure_cells,
    view_outputs,
)
from ensemble_runtime.server.shm.versions import LiveVersion

_MAX_VALUE_BYTES = 256 << 10
"""The log has only the digest of a larger file or variable-size tensor."""

_DIGEST = TensorSpec(name="digest", datatype=Datatype.BYTES, shape=(), max_bytes=64)
_FILE = ItemSpec(name="file", datatype=Datatype.BYTES, shape=(), media_types=("application/octet-stream",))

RECORD_COLUMN = "json_record"
RESULT_COLUMN = "json_result"
RECORD_SPEC = ItemSpec.model_construct(name="#record", datatype=Datatype.BYTES, shape=())
RESULT_SPEC = ItemSpec.model_construct(name=WHOLE_RESULT, datatype=Datatype.BYTES, shape=())


class _ValueColumns:
    """The columns of one input or output. Its spec decides which exist, so that all files have the same schema."""

    def __init__(self, name: str, spec: ItemSpec) -> None:
        self.spec = spec
        self._name = name
        self._file_name = format_file_column(name)
        self._digest_name = f"sha256_{name}"
        has_variable_numbers = not spec.fixed and not spec.text
        self._has_digest = bool(spec.media_types) or has_variable_numbers
        self.columns: list[Column] = []
        if not spec.is_file:
            self.columns.append((name, spec))
        if spec.media_types:
            self.columns.append((self._file_name, _FILE))
        if self._has_digest:
            self.columns.append((self._digest_name, _DIGEST))

    def fill(self, values: NDArray[Any] | None) -> Cells:
        """Return the cells for values of the shape (items, *shape), or for an output that was not requested."""
        if values is None:
            return [None] * len(self.columns)
        if not self._has_digest:
            return [values]
        cells = {self._digest_name: np.array([_compute_digest(item) for item in values], _DIGEST.numpy)}
        if values[0].nbytes <= _MAX_VALUE_BYTES:
            is_file = bool(self.spec.media_types) and values.dtype == np.uint8 and values.ndim == 2
            cells[self._file_name if is_file else self._name] = values
        return [cells.get(name) for name, _ in self.columns]


def _compute_digest(values: NDArray[Any]) -> str:
    """Return the SHA-256 digest of a file, or of a tensor's elements in row-major order."""
    return hashlib.sha256(np.ravel(values).view(np.uint8).data).hexdigest()


class _RowOutputs:
    """Collects the outputs of the ensemble and of each member for one request, whose items are one row each."""

    def __init__(self, config: RuntimeConfig, max_bytes: int) -> None:
        self._config = config
        self._remaining_bytes = max_bytes
        self._copies: dict[int, asyncio.Future[Cells]] = {}

    def watch(self, first_item: int, rows: RowLease) -> None:
        """Copy the outputs of a task's rows when they are freed, which is after the shadow members."""
        self._copies[first_item] = asyncio.get_running_loop().create_future()
        rows.on_free = partial(self._copy, self._copies[first_item])

    def _copy(self, copy: asyncio.Future[Cells], rows: RowLease) -> None:
        views = view_outputs(self._config, rows)
        self._remaining_bytes -= measure_cells(views)
        if not copy.cancelled():
            copy.set_result(copy_cells(views) if self._remaining_bytes >= 0 else [])

    async def collect(self) -> dict[int, Cells] | None:
        """Return the cells by each task's first item, or None if they exceed the limit."""
        cells = {first_item: await copy for first_item, copy in self._copies.items()}
        return cells if self._remaining_bytes >= 0 else None


class ItemLogger(PredictionLogger):
    """The prediction log of a gateway with transforms. A row of the log is an item."""

    def __init__(
        self,
        config: RuntimeConfig,
        settings: PredictionLog,
        counters: RequestCounters,
        get_version: Callable[[], LiveVersion],
    ) -> None:
        """`get_version` returns the version to which requests are submitted."""
        signature = config.request_signature
        self._get_version = get_version
        self._is_batched = is_batched(config.transforms or ())
        self._keeps_outputs = keeps_outputs(config)
        inputs = signature.inputs if settings.include_inputs else ()
        self._inputs = [_ValueColumns(format_input_column(spec.name), spec) for spec in inputs]
        results = () if self._keeps_outputs else signature.outputs
        self._results = [_ValueColumns(format_output_column(spec.name), spec) for spec in results]
        self._input_specs = inputs
        self._id_column = settings.id_column
        functions = find_functions_options(config)
        if runs_records(config) and inputs:
            self._inputs.append(_ValueColumns(RECORD_COLUMN, RECORD_SPEC))
        if functions is not None and functions.outputs is not None:
            self._results.append(_ValueColumns(RESULT_COLUMN, RESULT_SPEC))
        self._backlog: set[asyncio.Task[None]] = set()
        self._backlog_bytes = 0
        self._max_backlog_bytes = config.serving.max_body_mib << 20
        # The writer's thread would hold large items for as long as the storage is slow.
        self._executor = ThreadPoolExecutor(1, "prediction-log-items")
        super().__init__(config, settings, counters)

    def _list_columns(self) -> list[Column]:
        columns = list_output_columns(self._config) if self._keeps_outputs else []
        for value in (*self._results, *self._inputs):
            columns += value.columns
        return columns

    def watch(
        self,
        request_id: str,
        row_ids: RowIds,
        lease: Lease,
        options: RequestOptions,
        done: Callable[[InferenceOutcome], None],
    ) -> tuple[RequestOptions, Callable[[InferenceOutcome], None]]:
        """See `PredictionLogger.watch`. If a transform merges the outputs, the request runs as any other."""
        version = self._get_version()
        items = cast(ItemLease, lease)
        items.keeps_records = True
        row_outputs = _RowOutputs(self._config, self._capacity)
        if self._keeps_outputs:
            items.on_predicted = None if self._config.is_in_process else row_outputs.watch
            options = replace(options, individually=True)

        def on_outcome(outcome: InferenceOutcome) -> None:
            if outcome.answered:
                request = LoggedSample(
                    request_id, time.time_ns() // 1000, version, tuple(outcome.missing), lease.rows, []
                )
                request.row_ids = row_ids
                self._add_to_backlog(request, items, row_outputs)
            done(outcome)

        return options, on_outcome

    async def close(self, seconds: float) -> None:
        """See `PredictionLogger.close`."""
        deadline = time.monotonic() + seconds
        if self._backlog:
            await asyncio.wait(self._backlog, timeout=seconds / 2)  # a stuck shadow must leave time for the writer
        await super().close(deadline - time.monotonic())

    def _add_to_backlog(self, request: LoggedSample, lease: ItemLease, row_outputs: _RowOutputs) -> None:
        size = lease.size + sum(result.size + OBJECT_BYTES for result in lease.results.values()) + request.size
        if self._backlog_bytes and self._backlog_bytes + size > self._max_backlog_bytes:
            self._count("buffer_full", 1)
            return
        self._backlog_bytes += size
        recording = asyncio.create_task(self._record_items(request, lease, row_outputs, size))
        self._backlog.add(recording)
        recording.add_done_callback(self._backlog.discard)

    async def _record_items(
        self, request: LoggedSample, lease: ItemLease, row_outputs: _RowOutputs, held_bytes: int
    ) -> None:
        samples: list[LoggedSample] = []
        size = 0
        try:
            row_cells = await row_outputs.collect()
            if row_cells is not None:
                build = partial(self._build_samples, request, lease, row_cells)
                samples, size = await asyncio.get_running_loop().run_in_executor(self._executor, build)
        finally:
            self._backlog_bytes -= held_bytes
        if samples and self._has_capacity(size):
            self._append(samples, size)
        else:
            self._count("buffer_full", 1)

    def _build_samples(
        self, request: LoggedSample, lease: ItemLease, row_cells: Mapping[int, Cells]
    ) -> tuple[list[LoggedSample], int]:
        """Return a sample for each task and their size, or no samples if they exceed the buffer. Runs in a thread."""
        samples = []
        size = 0
        records = [unpack_record(packed)[0] for packed in lease.records]
        all_row_ids = request.row_ids or self._read_row_ids(records)
        sent_inputs = (view_inputs(record, self._input_specs) for record in records)
        task_starts = sorted(lease.results)
        step = 1 if records else lease.task_items
        for index, inputs in enumerate(sent_inputs if records else lease.list_task_inputs()):
            first_item = index * step
            rows = min(step, lease.rows - first_item)
            task_start = task_starts[bisect_right(task_starts, first_item) - 1]
            own_rows = slice(first_item - task_start, first_item - task_start + rows)
            views = self._view_result(lease.results[task_start], own_rows)
            has_batch_axis = self._is_batched and not records
            views += _fill_columns(self._inputs, inputs if has_batch_axis else add_batch_axis(inputs))
            copied: Cells = [None if cell is None else cell[own_rows] for cell in row_cells.get(task_start, [])]
            row_ids = all_row_ids[first_item : first_item + rows]
            sample = replace(request, rows=rows, tensors=copied + views, first_row=first_item, row_ids=row_ids)
            size += sample.size
            if size > self._capacity:
                return [], 0
            sample.tensors = copied + copy_cells(views)  # a view would keep the whole request alive
            samples.append(sample)
        return samples, size

    def _read_row_ids(self, records: Sequence[Mapping[str, Any]]) -> RowIds:
        if self._id_column is None:
            return ()
        for name in find_columns([self._id_column], set[str]().union(*records)).values():
            return tuple(spell_id(record.get(name)) for record in records)
        return ()

    def _view_result(self, result: TaskResult, rows: slice) -> Cells:
        """Return the cells for some items of a task, unless `_RowOutputs` has copied them from the arena."""

        def select(outputs: Tensors) -> Tensors:
            batch = outputs if self._is_batched else add_batch_axis(outputs)
            return {name: values[rows] for name, values in batch.items()}

        config = self._config
        if not (self._keeps_outputs and config.is_in_process):
            return _fill_columns(self._results, view_results(select(result.outputs)))
        sources = [result.outputs, *(result.member_outputs[member.name] for member in config.members)]
        return [outputs[spec.name] for outputs in map(select, sources) for spec in config.outputs]


def _fill_columns(values: list[_ValueColumns], tensors: Tensors) -> Cells:
    cells: Cells = []
    for value in values:
        cells += value.fill(tensors.get(value.spec.name))
    return cells


def view_inputs(record: Mapping[str, Any], specs: Sequence[ItemSpec]) -> Tensors:
    """Return a sent record as JSON, and as the inputs that can hold its values."""
    files = {spec.name for spec in specs if spec.is_file}
    values = {key: value for key, value in record.items() if key not in files}
    inputs = {RECORD_SPEC.name: np.array(json.dumps(values).encode(), object)}
    for spec in specs:
        if spec.columns:
            inputs[spec.name] = view_record(spec, record)
        elif spec.is_file:
            with suppress(KeyError, ValueError):
                inputs[spec.name] = np.frombuffer(decode_file(spec.name, record[spec.name]).content, np.uint8)
        elif spec.name in record and not spec.text:
            with suppress(TypeError, ValueError, OverflowError):
                array = np.array(record[spec.name], spec.numpy)
                if has_shape(array.shape, spec):
                    inputs[spec.name] = array
    return inputs


def view_results(outputs: Tensors) -> Tensors:
    """Return the outputs of a task, or its whole results as JSON."""
    if WHOLE_RESULT not in outputs:
        return outputs
    results = outputs[WHOLE_RESULT]
    return {WHOLE_RESULT: np.fromiter(map(join_whole_result, results.flat), object).reshape(results.shape)}
