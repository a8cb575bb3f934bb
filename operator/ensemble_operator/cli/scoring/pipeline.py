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

import pyarrow
from numpy.typing import NDArray

from ensemble_operator.cli.client.inference import mask_nan_labels, predict
from ensemble_operator.cli.command_errors import DataError, ServerRefusedError
from ensemble_operator.cli.data.files import from_arrow
from ensemble_operator.cli.data.images import ImageDecoder
from ensemble_operator.cli.data.inputs import DataOptions
from ensemble_operator.cli.options import ScoreFormat
from ensemble_operator.cli.output import format_names, note
from ensemble_operator.cli.scoring.columns import find_input_columns, list_columns
from ensemble_operator.cli.scoring.dataset import Chunk, DataFile, Dataset, RowError, WorkUnit
from ensemble_operator.cli.scoring.parts import PartStore
from ensemble_operator.cli.scoring.server import OfflineServer
from ensemble_operator.cli.scoring.writer import PartWriter
from ensemble_runtime.util.columns import map_columns, text_columns_for
from ensemble_runtime.util.tables import Cell, parse_column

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
    rows: int = 0
    nan_rows: int = 0


class Pipeline:
    """Scores the pending units of a store.

    Attributes:
        rows: The rows scored so far.
        nan_rows: The scored rows whose result is NaN.
        first_error: The location and reason of the first bad row found, if any.
    """

    def __init__(self, server: OfflineServer, dataset: Dataset, store: PartStore, options: ScoreOptions) -> None:
        self._model, self._dataset, self._store, self._options = server.model, dataset, store, options
        self._is_text = text_columns_for(server.model.inputs)
        self._warn, self._request_rows = cache(note), server.request_rows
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
        pool, finished = ThreadPoolExecutor(self._threads, "score"), 0
        try:
            for unit, results in groupby(self._score_units(pool), lambda pair: pair[0]):
                rows, errors = 0, []
                with self._store.begin(unit) as part:
                    with PartWriter(part.file, self._options.format) as writer:
                        for result in (future.result() for _, future in results):
                            for keys, outputs in result.scored:
                                writer.write(keys, outputs)
                            rows += result.rows
                            errors += result.errors
                            self.rows += result.rows
                            self.nan_rows += result.nan_rows
                            on_progress(finished + (unit.weight * rows / unit.rows if unit.rows else 0))
                    part.commit(rows, sorted(errors, key=lambda error: error.row or 0))
                on_progress(finished := finished + unit.weight)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # running batches end when the caller stops the server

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
        data, ids = self._options.data, self._options.ids
        names: list[str] = []
        for chunk in self._dataset.read(unit, data.text_format, lambda name: name in ids or self._is_text(name)):
            if chunk.errors:
                yield _Batch(errors=chunk.errors)
            if not len(chunk.rows):
                continue
            found = list_columns(chunk.columns)
            try:
                if missing := [name for name in ids if name not in found]:
                    raise DataError(f"--id: there is no '{missing[0]}'; the data has {format_names(found)}")
                if not names or not set(names) <= set(found):
                    names = find_input_columns(self._model, chunk.columns, self._warn, data.columns, ids)
            except DataError as error:
                raise DataError(f"{chunk.file}: {error}") from error
            if ignored := [name for name in data.columns or found if name not in (*names, *ids)]:
                self._warn(f"ignored columns: {format_names(ignored)}")
            for start in range(0, len(chunk.rows), self._size):
                yield self._slice_chunk(chunk, names, slice(start, start + self._size))

    def _slice_chunk(self, chunk: Chunk, names: Sequence[str], part: slice) -> _Batch:
        numbers, is_arrow = chunk.rows[part], not isinstance(chunk.columns, Mapping)
        keys = {name: chunk.columns[name][part] for name in self._options.ids}
        if not keys:
            file = pyarrow.scalar(_to_unicode(chunk.file))
            keys = ({"file": pyarrow.repeat(file, len(numbers))} if self._dataset.has_many_files else {}) | {
                "row": numbers
            }

        def decode(rows: slice) -> Arrays:
            if is_arrow:
                columns = from_arrow(chunk.columns.select(names)[part][rows], "data", self._is_text)
            else:
                columns = {name: chunk.columns[name][part][rows] for name in names}
                for name, column in columns.items():  # one bad cell leaves its whole column as text
                    if column.dtype.kind in "OU" and column.ndim == 1 and not self._is_text(name):
                        columns[name] = parse_column([Cell(text, 0) for text in column.tolist()], chunk.decimal)
            return map_columns(self._model.inputs, columns, names)

        return _Batch(len(numbers), keys, decode, lambda row: (chunk.file, int(numbers[row])))

    def _score_batch(self, batch: _Batch) -> _Result:
        result = _Result()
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
            outputs = predict(self._model, inputs, rows_per_request=self._request_rows, parameters=parameters).outputs
        except (DataError, ServerRefusedError) as error:
            if isinstance(error, ServerRefusedError) and error.status not in _ROW_STATUSES:
                raise
            reason = _ROW_IN_BATCH.sub("", str(error))
        else:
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


def _to_unicode(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8."""
    return os.fsencode(name).decode(errors="backslashreplace")
