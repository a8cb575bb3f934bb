"""Scores the rows of tables as records of saved functions, which get each row once.

There is one exception: if a vectorized function without side effects fails, its rows are bisected to find the bad ones.
"""

from __future__ import annotations

import json
import time
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np
import pyarrow
from numpy.typing import NDArray

from ensemble_runtime.data.tables.batches import concatenate_columns
from ensemble_runtime.data.tables.file_records import RecordBatch
from ensemblectl.clients.gateway.function_calls import UnsendableRecordError
from ensemblectl.clients.gateway.inference import Arrays, InferenceResult, mask_nan_labels
from ensemblectl.clients.gateway.record_results import JsonResults, fit_row, unquote_texts
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.function_records import read_function_records, read_ids
from ensemblectl.data.ids import IdSchema
from ensemblectl.running.score.dataset import Dataset, RowError, WorkUnit, check_row_numbers, require_unchanged
from ensemblectl.running.score.functions import FunctionTraits, Rows, Runner, ScoredRows
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import PartStore
from ensemblectl.running.score.streaming import Job, ScoredBatch, UnitStream
from ensemblectl.util.choices import ScoreFormat

_BATCH_SECONDS = 0.5
_FIRST_VECTORIZED_ROWS = 8
_MAX_GROWTH = 16
_MAX_SINGLE_RECORDS = 4096
_SPEEDUP = 1.5
"""A vectorized function that gets this much faster with more rows has a high cost for each call."""
_DIRECT_SECONDS = 10.0
_CHEAP_ROW_SECONDS = 5e-5
"""A function that needs more for a row, and has run for `_DIRECT_SECONDS`, gains from a server's engines and cores."""


class BatchSizer:
    """Derives the rows of a batch from the time of earlier ones, so that even a slow function shows its progress."""

    def __init__(self, *, is_vectorized: bool) -> None:
        self.rows = _FIRST_VECTORIZED_ROWS if is_vectorized else 1
        self._is_vectorized = is_vectorized
        self._best_rate = 0.0

    def record(self, rows: int, seconds: float) -> None:
        """Update `rows` after a batch."""
        rate = rows / max(seconds, 1e-6)
        fitting = min(int(rate * _BATCH_SECONDS), _MAX_GROWTH * max(rows, self.rows))
        if not self._is_vectorized:
            self.rows = max(1, min(fitting, _MAX_GROWTH * rows, _MAX_SINGLE_RECORDS))
            return
        has_sped_up = rate > _SPEEDUP * self._best_rate
        self.rows = max(self.rows, fitting, 2 * rows if has_sped_up else 0)
        self._best_rate = max(self._best_rate, rate)


@dataclass(frozen=True)
class _Records:
    """Some well-formed rows of a file."""

    file: str
    numbers: NDArray[np.int64]
    keys: Mapping[str, Any]
    rows: Rows

    def take(self, part: slice) -> _Records:
        rows = self.rows
        taken = {name: values[part] for name, values in rows.items()} if isinstance(rows, Mapping) else rows[part]
        return _Records(self.file, self.numbers[part], {name: key[part] for name, key in self.keys.items()}, taken)


class _IdReader:
    """Reads the IDs of a unit beside its records, as they are spelled in the file."""

    def __init__(self, unit: WorkUnit, schema: IdSchema, options: ScoreOptions) -> None:
        self._batches = read_ids(unit.source, list(schema.types), options.data.text_format)
        self._convert = partial(schema.convert, source=unit.files[0].name)
        self._numbers: NDArray[np.int64] = np.empty(0, np.int64)
        self._table = pyarrow.schema(schema.types).empty_table()

    def take(self, numbers: NDArray[np.int64]) -> dict[str, Any]:
        """Return the IDs of some rows, which follow those of the latest call. A row that is no object has none."""
        while not len(self._numbers) or self._numbers[-1] < numbers[-1]:
            batch = next(self._batches, None)
            if batch is None:
                break
            self._numbers = np.append(self._numbers, batch.rows)
            self._table = pyarrow.concat_tables([self._table, pyarrow.table(self._convert(batch.ids))])
        positions = self._numbers.searchsorted(numbers)
        taken = self._table.take(pyarrow.array(positions, mask=~np.isin(numbers, self._numbers)))
        self._numbers = self._numbers[positions[-1] :]
        self._table = self._table.slice(int(positions[-1]))
        return {name: taken.column(name).combine_chunks() for name in taken.schema.names}


class RecordStream(UnitStream):
    """Scores the pending units with a runner of saved functions.

    Attributes:
        may_hand_over: Whether it stops once a server would be faster than its runner.
    """

    keeps_rows = True

    def __init__(
        self,
        runner: Runner,
        model: ServedModel,
        traits: FunctionTraits,
        dataset: Dataset,
        store: PartStore,
        options: ScoreOptions,
        ids: IdSchema,
    ) -> None:
        super().__init__(dataset, store, options, ids)
        self._runner = runner
        self._model = model
        self._traits = traits
        self._threads = runner.threads
        self._sizer = BatchSizer(is_vectorized=traits.is_vectorized)
        self._function_seconds = 0.0
        self.may_hand_over = False
        self.is_stopping = self._has_too_many_errors()

    def _list_jobs(self, unit: WorkUnit, skipped_rows: int) -> Iterator[Job]:
        name = unit.files[0].name
        ids = _IdReader(unit, self._ids, self._options) if self._ids.types else None
        next_row = unit.first_row
        options = self._options
        batches = read_function_records(
            unit.source, self._model, options.data, options.ids, self._warn, builds_frames=self._traits.takes_frames
        )
        for batch in batches:
            numbers = np.array(batch.rows, np.int64)
            first = max(next_row, unit.first_row + skipped_rows)
            next_row = check_row_numbers(numbers, batch.errors, next_row, name)
            keys = ids.take(numbers) if ids and len(numbers) else self._number_rows(numbers, name)
            if first < next_row:
                records = _Records(name, numbers, keys, self._read_rows(batch))
                yield from self._split_batch(records, batch.errors, range(first, next_row))
        require_unchanged(unit)

    def _read_rows(self, batch: RecordBatch) -> Rows:
        if self._runner.takes_columns and batch.read_columns is not None:
            return batch.read_columns()
        return batch.list_records()

    def _split_batch(self, records: _Records, errors: Mapping[int, str], wanted: range) -> Iterator[Job]:
        """Yield jobs of consecutive rows, among which are the malformed ones."""
        malformed = sorted(errors)
        start = wanted.start
        while start < wanted.stop:
            end = min(wanted.stop, start + self._sizer.rows)
            bad_rows = malformed[bisect_left(malformed, start) : bisect_left(malformed, end)]
            part = records.take(slice(*records.numbers.searchsorted([start, end]).tolist()))
            yield partial(self._score_batch, part, [RowError(records.file, row, errors[row]) for row in bad_rows])
            start = end

    def _score_batch(self, records: _Records, errors: Sequence[RowError]) -> ScoredBatch:
        count = len(records.numbers)
        result = ScoredBatch(rows_read=count + len(errors))
        for error in errors:
            self._add_error(result, error)
        if not count:
            return result
        started = time.monotonic()
        self._score_records(records, result)
        seconds = time.monotonic() - started
        if result.rows == count:
            self._sizer.record(count, seconds)
            self._function_seconds += seconds
            is_expensive = self._function_seconds > max(_DIRECT_SECONDS, _CHEAP_ROW_SECONDS * (self.rows + count))
            if self.may_hand_over and is_expensive:
                self.stop()
        elif not self._traits.is_vectorized:
            self._sizer.record(count, seconds)
        return result

    def _score_records(self, records: _Records, result: ScoredBatch) -> None:
        count = len(records.numbers)
        try:
            outcomes = self._runner.run(records.rows, count)
        except UnsendableRecordError as error:  # no row has run
            self._handle_failure(records, error.reason, result, may_repeat=True)
            return
        for has_failed, group in groupby(outcomes, _has_failed):
            run = list(group)
            if not has_failed:
                responses = [response for outcome in run for response in outcome.results]
                self._add_results(records.take(slice(run[0].rows.start, run[-1].rows.stop)), responses, result)
                continue
            for outcome in run:
                may_repeat = not self._traits.has_side_effects
                self._handle_failure(records.take(outcome.rows), outcome.reason or "", result, may_repeat=may_repeat)

    def _handle_failure(self, records: _Records, reason: str, result: ScoredBatch, *, may_repeat: bool) -> None:
        count = len(records.numbers)
        if count > 1 and may_repeat:
            self._check_error_count()  # otherwise, a function that rejects every row would be bisected to the end
            self._score_records(records.take(slice(count // 2)), result)
            self._score_records(records.take(slice(count // 2, None)), result)
            return
        if count > 1:
            reason = f"the function has side effects, so its failed call with {count:,} rows was not repeated: {reason}"
        for number in records.numbers.tolist():
            self._add_error(result, RowError(records.file, number, reason))

    def _add_results(self, records: _Records, responses: Sequence[InferenceResult], result: ScoredBatch) -> None:
        """Add the rows in runs that share their arrays."""
        pieces: list[Any] = []
        for response in responses:
            if response.unknown_categories:
                result.unknown_categories += response.unknown_categories
            if not isinstance(response, JsonResults):
                pieces.append(response.outputs)
            elif self._options.format is ScoreFormat.JSONL:
                pieces.append(list(response.rows))
            else:
                pieces += [fit_row(row, self._model.outputs) or _describe_misfit(row) for row in response.rows]

        start = 0
        for _, group in groupby(pieces, _describe_piece):
            run = list(group)
            if isinstance(run[0], str):
                count = len(run)
                for number, reason in zip(records.numbers[start:].tolist(), run, strict=False):
                    self._add_error(result, RowError(records.file, number, reason))
            else:
                count = self._add_run(records.take(slice(start, None)), run, result)
            start += count

    def _add_run(self, records: _Records, run: Sequence[Any], result: ScoredBatch) -> int:
        """Add results for the first of some rows, and return their number."""
        outputs: Any
        if isinstance(run[0], list):
            outputs = [row for rows in run for row in rows]
            count = len(outputs)
        else:
            outputs = concatenate_columns(run)
            labels, nan_rows = mask_nan_labels(outputs, self._model)
            outputs |= labels
            if self._options.format is not ScoreFormat.JSONL:
                outputs = unquote_texts(outputs, self._model)
            result.nan_rows += len(nan_rows)
            count = len(next(iter(outputs.values())))
        result.scored.append((records.take(slice(count)).keys, outputs))
        result.rows += count
        return count


def _has_failed(outcome: ScoredRows) -> bool:
    return outcome.reason is not None


def _describe_piece(piece: Arrays | list[Any] | str) -> object:
    """Return a value that is equal for the pieces that can be joined."""
    if isinstance(piece, list | str):
        return type(piece)
    return [(name, values.shape[1:], values.dtype.kind) for name, values in piece.items()]


def _describe_misfit(row: Mapping[str, Any]) -> str:
    return f"the result does not fit the columns from the sample; --format jsonl holds any result: {json.dumps(row)}"
