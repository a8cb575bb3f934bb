"""Streams work units through a running ensemble.

The calling thread reads batches and writes their results in order, while a pool of threads decodes and predicts the
batches in between. Their number is bounded, so memory does not depend on the size of the dataset. A batch that fails is
bisected until its bad rows are isolated.
"""

from __future__ import annotations

import math
import os
import re
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from io import BytesIO
from itertools import chain, groupby
from typing import Any

import numpy as np
import pyarrow
from numpy.typing import NDArray

from ensemble_runtime.errors import DataError
from ensemble_runtime.tables.batches import Batch, Selection
from ensemble_runtime.tables.table_schema import TableSchema
from ensemblectl.choices import ScoreFormat
from ensemblectl.client.explanations import ExplanationTarget, explain_rows, to_columns
from ensemblectl.client.inference import ROW_ERROR_STATUSES, mask_nan_labels, predict
from ensemblectl.client.server import ServedModel
from ensemblectl.client.unknown_categories import UnknownCategories
from ensemblectl.data.file_layout import Item
from ensemblectl.data.ids import IdSchema
from ensemblectl.data.images import ImageDecoder
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.items import to_file_inputs
from ensemblectl.data.listing import DataFile
from ensemblectl.data.path_columns import convert_table
from ensemblectl.data.readers.values import take_rows
from ensemblectl.data.result_files import ResultWriter, list_large_outputs
from ensemblectl.data.sources import resolve_schema
from ensemblectl.errors import ServerRefusedError
from ensemblectl.local.private_server import OfflineServer
from ensemblectl.messages import note
from ensemblectl.score.dataset import Dataset, RowError, WorkUnit, read_unit
from ensemblectl.score.parts import PartStore, RowCountError
from ensemblectl.score.writer import PartWriter

Arrays = Mapping[str, NDArray[Any]]

_BATCH_SECONDS, _BATCH_BYTES, _BATCH_ROWS = 0.5, 2**24, 2**13
_EXPLAINED_BATCH_ROWS = 32
_MIN_THREADS, _MAX_THREADS = 4, 32
_UNKNOWN_SIZE_THREADS = 8
_FILE_BYTES_IN_FLIGHT = 2**27
_ROW_IN_BATCH = re.compile(r" (in|for) row 0\b|\brow 0, |\brecord 0: ")


@dataclass(frozen=True)
class ScoreOptions:
    """The options of `ensemblectl score` that apply to every process of a run."""

    data: DataOptions = field(default_factory=DataOptions)
    ids: tuple[str, ...] = ()
    members: bool = False
    disagreement: bool = False
    format: ScoreFormat = ScoreFormat.PARQUET
    max_errors: int = 100
    include: tuple[str, ...] = ()
    """Outputs that are computed only on request."""
    explain: ExplanationTarget | None = None

    @property
    def parameters(self) -> dict[str, bool]:
        """The parameters of each request."""
        return {"return_members": self.members, "disagreement": self.disagreement}

    def to_args(self) -> list[str]:
        """Return the command-line options."""
        data = self.data
        values = {"columns": ",".join(data.columns), "pixels": data.pixels, **vars(data.text_format)}
        values |= {"format": self.format, "max-errors": str(self.max_errors)}
        flags = {"members": self.members, "disagreement": self.disagreement, "resize": data.resize}
        if self.explain is not None:
            flags["explain"] = True
            values |= {"explain-output": self.explain.output, "explain-class": self.explain.class_name}
        pairs = [*values.items(), *(("id", name) for name in self.ids), *(("include", name) for name in self.include)]
        arguments = [f"--{name}={value}" for name, value in pairs if value]
        arguments += [f"--{name}" for name, is_set in flags.items() if is_set]
        return arguments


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


@dataclass
class _Result:
    """The keys and outputs of each run of good rows in a batch, and its bad rows."""

    scored: list[tuple[Mapping[str, Any], Arrays]] = field(default_factory=list)
    errors: list[RowError] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    """The digests of the result files that were written, by path."""
    rows_read: int = 0
    rows: int = 0
    nan_rows: int = 0
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)


class Pipeline:
    """Scores the pending units of a store.

    Attributes:
        rows: The rows scored so far.
        nan_rows: The scored rows whose result is NaN.
        unknown_categories: The rows with a category that a member does not know.
        first_error: The location and reason of the first bad row found, if any.
    """

    def __init__(
        self, server: OfflineServer, dataset: Dataset, store: PartStore, options: ScoreOptions, ids: IdSchema
    ) -> None:
        self._model, self._dataset, self._store, self._options = server.model, dataset, store, options
        self._warn, self._request_rows = cache(note), server.request_rows
        self._ids = ids
        self._schema = TableSchema(server.model.inputs, options.data.columns, self._warn, ids=list(ids.types))
        self.unknown_categories = UnknownCategories()
        self._errors, self._lock = store.committed.errors, threading.Lock()
        self.rows, self.nan_rows, self.first_error = 0, 0, ""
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
        self._explaining = threading.Lock()
        """The server explains one record at a time, and rejects the requests of too many threads."""
        # Each cell needs a running batch and a queued one, even while other threads decode.
        in_flight = 2 * max(map(sum, zip(*plan.matrix, strict=True)))
        decoding = len(os.sched_getaffinity(0))
        self._threads = min(_MAX_THREADS, max(_MIN_THREADS, math.ceil(in_flight / self._size) + decoding))
        self._threads = min(self._threads, self._limit_threads_by_memory())
        self._on_item_progress: Callable[[str, float], None] = lambda name, fraction: None

    def _limit_threads_by_memory(self) -> int:
        """Return how many batches may be in flight, given that each holds whole files."""
        sizes = (sum(file.size for file in item.files) for unit in self._store.pending for item in unit.items)
        limit = max(2, _FILE_BYTES_IN_FLIGHT // max(1, *sizes, 1))
        has_unknown_sizes = self._result_writer is not None or self._dataset.units[0].has_paths
        return min(limit, _UNKNOWN_SIZE_THREADS) if has_unknown_sizes else limit

    def run(
        self,
        on_progress: Callable[[float], None],
        on_item_progress: Callable[[str, float], None] = lambda name, fraction: None,
    ) -> None:
        """Score and commit the units.

        `on_progress` receives the weight that this run has finished. `on_item_progress` receives the name of a slow
        item and its finished fraction, in another thread.

        Raises:
            EnsembleError: There are too many bad rows, the data does not match the inputs, or I/O failed.
        """
        self._on_item_progress = on_item_progress
        resolve_schema(self._schema, self._dataset.sources, self._options.data.text_format)
        pool = ThreadPoolExecutor(self._threads, "score")
        finished = 0
        try:
            for unit, pairs in groupby(self._score_units(pool), lambda pair: pair[0]):
                for weight in self._write_part(unit, (future.result() for _, future in pairs)):
                    on_progress(finished + weight)
                finished += unit.weight
                on_progress(finished)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # running batches end when the caller stops the server

    def _write_part(self, unit: WorkUnit, results: Iterator[_Result]) -> Iterator[float]:
        """Write and commit a unit's results, and yield the finished weight after each."""
        rows_read = 0
        errors: list[RowError] = []
        files: dict[str, str] = {}
        with self._store.begin(unit) as part:
            with PartWriter(part.file, self._options.format, self._warn) as writer:
                for result in results:
                    for keys, outputs in result.scored:
                        writer.write(keys, outputs)
                    rows_read += result.rows_read
                    errors += result.errors
                    files |= result.files
                    self.rows += result.rows
                    self.nan_rows += result.nan_rows
                    self.unknown_categories += result.unknown_categories
                    yield unit.weight * rows_read / unit.rows if unit.rows else 0
            part.commit(writer.rows, sorted(errors, key=lambda error: error.row or 0), rows_read, files)

    def _score_units(self, pool: ThreadPoolExecutor) -> Iterator[tuple[WorkUnit, Future[_Result]]]:
        """Yield the batches' results in order, and keep the pool busy with later ones, also of later units."""
        window: deque[tuple[WorkUnit, Future[_Result]]] = deque()
        for unit in self._store.pending:
            for batch in chain([_Batch()], self._read_unit(unit)):  # the empty batch commits a unit that has no rows
                window.append((unit, pool.submit(self._score_batch, batch)))
                while window and (len(window) > 2 * self._threads or window[0][1].done()):
                    yield window.popleft()
        yield from window

    def _read_unit(self, unit: WorkUnit) -> Iterator[_Batch]:
        if unit.items:
            starts = range(0, len(unit.items), self._size)
            return (self._batch_items(unit.items[start : start + self._size]) for start in starts)
        return self._read_images(unit) if self._dataset.is_images else self._read_table(unit)

    def _batch_items(self, items: Sequence[Item]) -> _Batch:
        return _Batch(
            len(items),
            {"file": pyarrow.array([_to_unicode(item.name) for item in items])},
            lambda rows: to_file_inputs(items[rows], self._model),
            lambda row: (items[row].name, None),
            stems=[_to_unicode(item.stem) for item in items],
        )

    def _read_images(self, unit: WorkUnit) -> Iterator[_Batch]:
        data = self._options.data
        decoder = ImageDecoder(self._model, data.pixels, resize=data.resize, source="--data")

        def make_batch(files: Sequence[DataFile]) -> _Batch:
            return _Batch(
                len(files),
                {"file": pyarrow.array([_to_unicode(file.name) for file in files])},
                lambda rows: decoder.decode((BytesIO(file.read()), file.name) for file in files[rows]),
                lambda row: (files[row].name, None),
            )

        return (make_batch(unit.files[start : start + self._size]) for start in range(0, len(unit.files), self._size))

    def _read_table(self, unit: WorkUnit) -> Iterator[_Batch]:
        name = unit.files[0].name
        next_row = unit.first_row
        for batch, selection in read_unit(unit, self._schema, self._options.data.text_format, self._warn):
            next_row = _check_row_numbers(batch, next_row, name)
            if batch.errors:
                yield _Batch(errors=[RowError(name, row, reason) for row, reason in batch.errors.items()])
            keys = self._ids.convert(batch.ids, name) or self._number_rows(batch, name)
            for start in range(0, len(batch.rows), self._size):
                yield self._slice_batch(batch, selection, keys, name, start)

    def _number_rows(self, batch: Batch, name: str) -> dict[str, Any]:
        """Return the keys of a run without ids."""
        if not self._dataset.has_many_files:
            return {"row": batch.rows}
        return {"file": pyarrow.repeat(pyarrow.scalar(_to_unicode(name)), len(batch.rows)), "row": batch.rows}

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

    def _score_batch(self, batch: _Batch) -> _Result:
        result = _Result(rows_read=batch.size + len(batch.errors))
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

    def _score_rows(self, batch: _Batch, start: int, stop: int, result: _Result) -> None:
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
        else:
            outputs = response.outputs
            result.unknown_categories += response.unknown_categories
            labels, nan_rows = mask_nan_labels(outputs, self._model.outputs)
            outputs = self._store_large_outputs(batch, start, {**outputs, **labels}, result)
            outputs = {**outputs, **explanations}
            result.scored.append(({name: key[rows] for name, key in batch.keys.items()}, outputs))
            result.rows += stop - start
            result.nan_rows += len(nan_rows)
            return
        if stop - start == 1:
            file, row = batch.locate(start)
            self._add_error(result, RowError(file, row, reason.removeprefix(f"{file}: ").removeprefix("item 0: ")))
        else:
            self._score_rows(batch, start, middle := (start + stop) // 2, result)
            self._score_rows(batch, middle, stop, result)

    def _store_large_outputs(self, batch: _Batch, row: int, outputs: Arrays, result: _Result) -> Arrays:
        """Write the result files of a batch of one row, and return the outputs for the part."""
        if self._result_writer is None:
            return outputs

        def write(path: str, content: bytes) -> None:
            result.files[path] = self._store.write_result_file(path, content)

        file, number = batch.locate(row)
        stem = batch.stems[row] if batch.stems else _to_unicode(file if number is None else f"{file}-{number}")
        return self._result_writer.store(stem, outputs, write)

    def _add_error(self, result: _Result, error: RowError) -> None:
        result.errors.append(error)
        with self._lock:
            self._errors += 1
            row = "" if error.row is None else f", row {error.row}"
            self.first_error = self.first_error or f"{error.file}{row}: {error.reason}"
            if self._errors > self._options.max_errors:
                raise DataError(
                    f"more than {self._options.max_errors} rows are bad, such as {self.first_error}; "
                    "to continue, run again with a higher --max-errors"
                )


def _create_result_writer(model: ServedModel, dataset: Dataset, requested: Sequence[str]) -> ResultWriter | None:
    unit = dataset.units[0]
    are_items_files = bool(unit.items) or unit.has_paths
    large = list_large_outputs(model, requested, are_items_files=are_items_files, is_table=unit.has_paths)
    return ResultWriter(model, large) if large else None


def _check_row_numbers(batch: Batch, first_row: int, name: str) -> int:
    """Check that a batch has each row from `first_row` on exactly once, and return the number of the next row."""
    numbers = np.sort(np.append(batch.rows, list(batch.errors))) if batch.errors else batch.rows
    end = first_row + len(numbers)
    has_all_values = all(len(values) == len(batch.rows) for values in (*batch.columns.values(), *batch.ids))
    if not has_all_values or not np.array_equal(numbers, np.arange(first_row, end)):
        raise RowCountError(f"{name}: the reader lost or repeated a row after row {first_row}; please report this")
    return end


def _to_unicode(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")
