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
from http import HTTPStatus
from io import BytesIO
from itertools import chain, groupby
from typing import Any

import numpy as np
import pyarrow
from numpy.typing import NDArray

from ensemble_operator.choices import ScoreFormat
from ensemble_operator.client.inference import mask_nan_labels, predict
from ensemble_operator.client.unknown_categories import UnknownCategories
from ensemble_operator.data.ids import IdSchema
from ensemble_operator.data.images import ImageDecoder
from ensemble_operator.data.inputs import DataOptions
from ensemble_operator.data.listing import DataFile
from ensemble_operator.data.sources import resolve_schema
from ensemble_operator.data.values import take_rows
from ensemble_operator.errors import ServerRefusedError
from ensemble_operator.messages import note
from ensemble_operator.scoring.dataset import Dataset, RowError, WorkUnit, read_unit
from ensemble_operator.scoring.parts import PartStore, RowCountError
from ensemble_operator.scoring.server import OfflineServer
from ensemble_operator.scoring.writer import PartWriter
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.batches import Batch, Selection
from ensemble_runtime.util.table_schema import TableSchema

Arrays = Mapping[str, NDArray[Any]]

_BATCH_SECONDS, _BATCH_BYTES, _BATCH_ROWS = 0.5, 2**24, 2**13
_MIN_THREADS, _MAX_THREADS = 4, 32
_ROW_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE, HTTPStatus.INTERNAL_SERVER_ERROR)
"""The statuses that one row can cause; a member may fail on a value such as an unknown token."""
_ROW_IN_BATCH = re.compile(r" (in|for) row 0\b|\brow 0, ")


@dataclass(frozen=True)
class ScoreOptions:
    """The options of `ensemblectl score` that apply to every process of a run."""

    data: DataOptions = field(default_factory=DataOptions)
    ids: tuple[str, ...] = ()
    members: bool = False
    disagreement: bool = False
    format: ScoreFormat = ScoreFormat.PARQUET
    max_errors: int = 100

    def to_args(self) -> list[str]:
        """Return the command-line options."""
        data = self.data
        values = {"columns": ",".join(data.columns), "pixels": data.pixels, **vars(data.text_format)}
        values |= {"format": self.format, "max-errors": str(self.max_errors)}
        flags = {"members": self.members, "disagreement": self.disagreement, "resize": data.resize}
        pairs = [*values.items(), *(("id", name) for name in self.ids)]
        return [f"--{name}={value}" for name, value in pairs if value] + [f"--{x}" for x in flags if flags[x]]


@dataclass(frozen=True)
class _Batch:
    """Rows that are not decoded yet. `keys` are the Arrow arrays that identify them in the output."""

    size: int = 0
    keys: Mapping[str, Any] = field(default_factory=dict)
    decode: Callable[[slice], Arrays] = lambda _: {}
    locate: Callable[[int], tuple[str, int | None]] = lambda _: ("", None)
    errors: Sequence[RowError] = ()


@dataclass
class _Result:
    """The keys and outputs of each run of good rows in a batch, and its bad rows."""

    scored: list[tuple[Mapping[str, Any], Arrays]] = field(default_factory=list)
    errors: list[RowError] = field(default_factory=list)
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
            1, min(round(plan.rate * _BATCH_SECONDS), _BATCH_BYTES // (spec.row_bytes + output_bytes), _BATCH_ROWS)
        )
        if dataset.is_images and not all(x.fixed for x in spec.outputs):
            self._size = 1  # the outputs of two images may not share an array
        # Each cell needs a running batch and a queued one, even while other threads decode.
        in_flight = 2 * max(map(sum, zip(*plan.matrix, strict=True)))
        decoding = len(os.sched_getaffinity(0))
        self._threads = min(_MAX_THREADS, max(_MIN_THREADS, math.ceil(in_flight / self._size) + decoding))

    def run(self, on_progress: Callable[[float], None]) -> None:
        """Score and commit the units; `on_progress` receives the weight that this run has finished.

        Raises:
            EnsembleError: There are too many bad rows, the data does not match the inputs, or I/O failed.
        """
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
        with self._store.begin(unit) as part:
            with PartWriter(part.file, self._options.format, self._warn) as writer:
                for result in results:
                    for keys, outputs in result.scored:
                        writer.write(keys, outputs)
                    rows_read += result.rows_read
                    errors += result.errors
                    self.rows += result.rows
                    self.nan_rows += result.nan_rows
                    self.unknown_categories += result.unknown_categories
                    yield unit.weight * rows_read / unit.rows if unit.rows else 0
            part.commit(writer.rows, sorted(errors, key=lambda error: error.row or 0), rows_read)

    def _score_units(self, pool: ThreadPoolExecutor) -> Iterator[tuple[WorkUnit, Future[_Result]]]:
        """Yield the batches' results in order, and keep the pool busy with later ones, also of later units."""
        window: deque[tuple[WorkUnit, Future[_Result]]] = deque()
        for unit in self._store.pending:
            batches = self._read_images(unit) if self._dataset.is_images else self._read_table(unit)
            for batch in chain([_Batch()], batches):  # the empty batch commits a unit that has no rows
                window.append((unit, pool.submit(self._score_batch, batch)))
                while window and (len(window) > 2 * self._threads or window[0][1].done()):
                    yield window.popleft()
        yield from window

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
            return self._schema.to_inputs(take_rows(batch, slice(start + rows.start, start + rows.stop), selection))

        part_keys = {column: values[part] for column, values in keys.items()}
        return _Batch(len(numbers), part_keys, decode, lambda row: (name, int(numbers[row])))

    def _score_batch(self, batch: _Batch) -> _Result:
        result = _Result(rows_read=batch.size + len(batch.errors))
        for error in batch.errors:
            self._add_error(result, error)
        if batch.size:
            self._score_rows(batch, 0, batch.size, result)
        return result

    def _score_rows(self, batch: _Batch, start: int, stop: int, result: _Result) -> None:
        rows, options = slice(start, stop), self._options
        parameters = {"return_members": options.members, "disagreement": options.disagreement}
        try:
            inputs = batch.decode(rows)
            response = predict(self._model, inputs, rows_per_request=self._request_rows, parameters=parameters)
        except (DataError, ServerRefusedError) as error:
            if isinstance(error, ServerRefusedError) and error.status not in _ROW_STATUSES:
                raise
            reason = _ROW_IN_BATCH.sub("", str(error))
        else:
            outputs = response.outputs
            result.unknown_categories += response.unknown_categories
            labels, nan_rows = mask_nan_labels(outputs, self._model.outputs)
            result.scored.append(({name: key[rows] for name, key in batch.keys.items()}, {**outputs, **labels}))
            result.rows += stop - start
            result.nan_rows += len(nan_rows)
            return
        if stop - start == 1:
            file, row = batch.locate(start)
            self._add_error(result, RowError(file, row, reason.removeprefix(f"{file}: ")))
        else:
            self._score_rows(batch, start, middle := (start + stop) // 2, result)
            self._score_rows(batch, middle, stop, result)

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
