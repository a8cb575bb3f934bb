"""Scores work units whose rows are sent to a running ensemble as tensors.

A batch that fails is bisected until its bad rows are isolated. Saved functions that must not run twice get single rows.
"""

from __future__ import annotations

import math
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from io import BytesIO
from typing import Any

import pyarrow
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import Batch, Selection
from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.explanations import explain_rows, to_columns
from ensemblectl.clients.gateway.inference import ROW_ERROR_STATUSES, mask_nan_labels, predict
from ensemblectl.clients.gateway.record_results import unquote_texts
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.file_layout import Item
from ensemblectl.data.ids import IdSchema
from ensemblectl.data.images import ImageDecoder
from ensemblectl.data.items import to_file_inputs
from ensemblectl.data.listing import DataFile
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.readers.values import take_rows
from ensemblectl.data.result_files import ResultFileWriter, list_large_outputs
from ensemblectl.data.sources import resolve_schema
from ensemblectl.errors import ServerRefusedError
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.running.score.dataset import (
    Dataset,
    RowCountError,
    RowError,
    WorkUnit,
    check_row_numbers,
    read_unit,
    to_unicode,
)
from ensemblectl.running.score.functions import FunctionTraits
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import PartStore
from ensemblectl.running.score.streaming import Job, ScoredBatch, UnitStream
from ensemblectl.util.choices import ScoreFormat

Arrays = Mapping[str, NDArray[Any]]

_BATCH_SECONDS, _BATCH_BYTES, _BATCH_ROWS = 0.5, 2**24, 2**13
_EXPLAINED_BATCH_ROWS = 32
_MIN_THREADS, _MAX_THREADS = 4, 32
_UNKNOWN_SIZE_THREADS = 8
_FILE_BYTES_IN_FLIGHT = 2**27
_ROW_IN_BATCH = re.compile(r" (in|for) row 0\b|\brow 0, |\brecord 0: ")


@dataclass(frozen=True)
class _Batch:
    """Rows that are not decoded yet. `keys` are the Arrow arrays that identify them in the output."""

    size: int = 0
    keys: Mapping[str, Any] = field(default_factory=dict)
    decode: Callable[[slice], Arrays] = lambda _: {}
    locate: Callable[[int], tuple[str, int | None]] = lambda _: ("", None)
    errors: Sequence[RowError] = ()
    stems: Sequence[str] = ()
    """The name of each row's result files, if the rows are items."""


class TensorStream(UnitStream):
    """Decodes and predicts the batches."""

    def __init__(
        self,
        server: OfflineServer,
        dataset: Dataset,
        store: PartStore,
        options: ScoreOptions,
        ids: IdSchema,
        traits: FunctionTraits | None = None,
    ) -> None:
        """`traits` are those of saved functions."""
        super().__init__(dataset, store, options, ids)
        self._model = server.model
        self._request_rows = server.request_rows
        self._schema = TableSchema(server.model.inputs, options.data.columns, self._warn, ids=list(ids.types))
        spec, plan = server.spec, server.plan
        output_bytes = sum(x.row_bytes for x in spec.outputs) * (1 + options.members * len(spec.members))
        self._size = max(
            1,
            min(round(plan.throughput * _BATCH_SECONDS), _BATCH_BYTES // (spec.row_bytes + output_bytes), _BATCH_ROWS),
        )
        self._outputs = server.model.select_outputs(options.include)
        self._result_writer = _create_result_writer(server.model, dataset, self._outputs)
        has_variable_outputs = dataset.is_images and not all(x.fixed for x in spec.outputs)
        if has_variable_outputs or server.model.has_varying_results:
            self._size = 1  # the outputs of two images may not share an array
        if options.explain is not None:
            self._size = min(self._size, _EXPLAINED_BATCH_ROWS)
        elif traits is not None and not traits.is_vectorized:
            self._size = 1  # bisecting a batch would repeat its records
        self._may_repeat = traits is None or not traits.has_side_effects
        self._explaining = threading.Lock()
        """The server explains one record at a time, and rejects the requests of too many threads."""
        # Each cell needs a running batch and a queued one, even while other threads decode.
        in_flight = 2 * max(map(sum, zip(*plan.matrix, strict=True)))
        decoding = len(os.sched_getaffinity(0))
        self._threads = min(_MAX_THREADS, max(_MIN_THREADS, math.ceil(in_flight / self._size) + decoding))
        self._threads = min(self._threads, self._limit_threads_by_memory())
        resolve_schema(self._schema, dataset.sources, options.data.text_format)

    def _limit_threads_by_memory(self) -> int:
        """Return how many batches may be in flight, given that each holds whole files."""
        sizes = (sum(file.size for file in item.files) for unit in self._store.pending for item in unit.items)
        limit = max(2, _FILE_BYTES_IN_FLIGHT // max(1, *sizes, 1))
        has_unknown_sizes = self._result_writer is not None or self._dataset.units[0].has_paths
        return min(limit, _UNKNOWN_SIZE_THREADS) if has_unknown_sizes else limit

    def _list_jobs(self, unit: WorkUnit, skipped_rows: int) -> Iterator[Job]:
        return (partial(self._score_batch, batch) for batch in self._read_unit(unit))

    def _read_unit(self, unit: WorkUnit) -> Iterator[_Batch]:
        if unit.items:
            starts = range(0, len(unit.items), self._size)
            return (self._batch_items(unit.items[start : start + self._size]) for start in starts)
        return self._read_images(unit) if self._dataset.is_images else self._read_table(unit)

    def _batch_items(self, items: Sequence[Item]) -> _Batch:
        return _Batch(
            len(items),
            {"file": pyarrow.array([to_unicode(item.name) for item in items])},
            lambda rows: to_file_inputs(items[rows], self._model),
            lambda row: (items[row].name, None),
            stems=[to_unicode(item.stem) for item in items],
        )

    def _read_images(self, unit: WorkUnit) -> Iterator[_Batch]:
        data = self._options.data
        decoder = ImageDecoder(self._model, data.pixels, resize=data.resize, source="--data")

        def make_batch(files: Sequence[DataFile]) -> _Batch:
            return _Batch(
                len(files),
                {"file": pyarrow.array([to_unicode(file.name) for file in files])},
                lambda rows: decoder.decode((BytesIO(file.read()), file.name) for file in files[rows]),
                lambda row: (files[row].name, None),
            )

        return (make_batch(unit.files[start : start + self._size]) for start in range(0, len(unit.files), self._size))

    def _read_table(self, unit: WorkUnit) -> Iterator[_Batch]:
        name = unit.files[0].name
        next_row = unit.first_row
        for batch, selection in read_unit(unit, self._schema, self._options.data.text_format, self._warn):
            next_row = _check_batch(batch, next_row, name)
            if batch.errors:
                yield _Batch(errors=[RowError(name, row, reason) for row, reason in batch.errors.items()])
            keys = self._ids.convert(batch.ids, name) or self._number_rows(batch.rows, name)
            for start in range(0, len(batch.rows), self._size):
                yield self._slice_batch(batch, selection, keys, name, start)

    def _slice_batch(
        self, batch: Batch, selection: Selection, keys: Mapping[str, Any], name: str, start: int
    ) -> _Batch:
        part = slice(start, start + self._size)
        numbers = batch.rows[part]

        def decode(rows: slice) -> Arrays:
            columns = take_rows(batch, slice(start + rows.start, start + rows.stop), selection)
            return convert_table(self._schema, self._model.inputs, columns)

        part_keys = {column: values[part] for column, values in keys.items()}
        return _Batch(len(numbers), part_keys, decode, lambda row: (name, int(numbers[row])))

    def _score_batch(self, batch: _Batch) -> ScoredBatch:
        result = ScoredBatch(rows_read=batch.size + len(batch.errors))
        for error in batch.errors:
            self._add_error(result, error)
        if batch.size:
            self._score_rows(batch, 0, batch.size, result)
        return result

    def _explain_rows(self, inputs: Arrays) -> Arrays:
        if self._options.explain is None:
            return {}
        with self._explaining:
            return to_columns(explain_rows(self._model, inputs, self._options.explain, is_private=True))

    def _score_rows(self, batch: _Batch, start: int, stop: int, result: ScoredBatch) -> None:
        rows = slice(start, stop)

        def report_item(done: float, total: int) -> None:
            if total == 1 and 0 < done < 1:
                self._on_item_progress(batch.locate(start)[0], done)

        try:
            inputs = batch.decode(rows)
            response = predict(
                self._model,
                inputs,
                rows_per_request=self._request_rows,
                parameters=self._options.parameters,
                outputs=self._outputs,
                on_progress=report_item,
            )
            explanations = self._explain_rows(inputs)
        except (DataError, ServerRefusedError) as error:
            if isinstance(error, ServerRefusedError) and error.status not in ROW_ERROR_STATUSES:
                raise
            reason = _ROW_IN_BATCH.sub("", str(error))
            may_repeat = self._may_repeat or isinstance(error, DataError)  # that occurs before any request
        else:
            outputs = response.outputs
            result.unknown_categories += response.unknown_categories
            labels, nan_rows = mask_nan_labels(outputs, self._model)
            outputs = self._store_large_outputs(batch, start, {**outputs, **labels}, result)
            outputs = {**outputs, **explanations}
            if self._options.format is not ScoreFormat.JSONL:
                outputs = unquote_texts(outputs, self._model)
            result.scored.append(({name: key[rows] for name, key in batch.keys.items()}, outputs))
            result.rows += stop - start
            result.nan_rows += len(nan_rows)
            return
        if stop - start == 1 or not may_repeat:
            for file, row in map(batch.locate, range(start, stop)):
                self._add_error(result, RowError(file, row, reason.removeprefix(f"{file}: ").removeprefix("item 0: ")))
        else:
            self._score_rows(batch, start, middle := (start + stop) // 2, result)
            self._score_rows(batch, middle, stop, result)

    def _store_large_outputs(self, batch: _Batch, row: int, outputs: Arrays, result: ScoredBatch) -> Arrays:
        """Write the result files of a batch of one row, and return the outputs for the part."""
        if self._result_writer is None:
            return outputs

        def write(path: str, content: bytes) -> None:
            result.files[path] = self._store.write_result_file(path, content)

        file, number = batch.locate(row)
        stem = batch.stems[row] if batch.stems else to_unicode(file if number is None else f"{file}-{number}")
        return self._result_writer.store(stem, outputs, write)


def _create_result_writer(model: ServedModel, dataset: Dataset, requested: Sequence[str]) -> ResultFileWriter | None:
    unit = dataset.units[0]
    are_items_files = bool(unit.items) or unit.has_paths
    large = list_large_outputs(model, requested, are_items_files=are_items_files, is_table=unit.has_paths)
    return ResultFileWriter(model, large) if large else None


def _check_batch(batch: Batch, first_row: int, name: str) -> int:
    """See `check_row_numbers`."""
    has_all_values = all(len(values) == len(batch.rows) for values in (*batch.columns.values(), *batch.ids))
    if not has_all_values:
        raise RowCountError(f"{name}: the reader lost or repeated a row after row {first_row}; please report this")
    return check_row_numbers(batch.rows, batch.errors, first_row, name)
