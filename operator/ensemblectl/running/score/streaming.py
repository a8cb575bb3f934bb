"""Streams work units through a pool of threads, and writes their results in order.

The calling thread reads batches and writes their results, while the pool scores the batches in between. Their number is
bounded, so memory does not depend on the size of the dataset.

A stream that `keeps_rows` scores no row twice. It stores the finished rows of an incomplete unit as segments. When it
has to stop, it starts no further batch and waits for the running ones, so those rows are the first of their unit.
"""

from __future__ import annotations

import shutil
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Any

import pyarrow

from ensemble_runtime.data.tables.parsing import Warn
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.unknown_categories import UnknownCategories
from ensemblectl.data.ids import IdSchema
from ensemblectl.running.score.dataset import Dataset, RowError, WorkUnit, count_rows, to_unicode
from ensemblectl.running.score.options import ScoreOptions
from ensemblectl.running.score.parts import PartStore, Segment
from ensemblectl.running.score.writer import Outputs, PartWriter
from ensemblectl.util.choices import ScoreFormat
from ensemblectl.util.messages import note

_POLL_SECONDS = 0.25
_SEGMENT_SECONDS = 30.0
"""A process that is killed loses the rows of about this time."""
_COUNT_SECONDS = 2.0
_SLOW_ROWS_PER_SECOND = 10_000
"""A text file that is scored this slowly is worth another pass, which counts its rows for the progress."""


@dataclass
class ScoredBatch:
    """The keys and outputs of each run of good rows in a batch, and its bad rows."""

    scored: list[tuple[Mapping[str, Any], Outputs]] = field(default_factory=list)
    errors: list[RowError] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    """The digests of the result files that were written, by path."""
    rows_read: int = 0
    rows: int = 0
    nan_rows: int = 0
    unknown_categories: UnknownCategories = field(default_factory=UnknownCategories)
    ends_unit: bool = False


Job = Callable[[], ScoredBatch]
_Window = deque[tuple[WorkUnit, Future[ScoredBatch]]]


class UnitStream(ABC):
    """Scores the pending units of a store.

    Attributes:
        rows: The rows scored so far.
        nan_rows: The scored rows whose result is NaN.
        unknown_categories: The rows with a category that a member does not know.
        first_error: The location and reason of the first bad row found, if any.
        is_stopping: Whether `stop` was called.
    """

    keeps_rows = False
    _threads = 1

    def __init__(self, dataset: Dataset, store: PartStore, options: ScoreOptions, ids: IdSchema) -> None:
        self._dataset = dataset
        self._store = store
        self._options = options
        self._ids = ids
        self._warn = cache(note)
        self._segments = store.load_segments() if self.keeps_rows else {}
        stored_errors = sum(segment.errors for segments in self._segments.values() for segment in segments)
        self._errors = store.committed.errors + stored_errors
        self._lock = threading.Lock()
        self._on_item_progress: Callable[[str, float], None] = lambda name, fraction: None
        self.rows = 0
        self.nan_rows = 0
        self.first_error = ""
        self.unknown_categories = UnknownCategories()
        self.is_stopping = False

    @abstractmethod
    def _list_jobs(self, unit: WorkUnit, skipped_rows: int) -> Iterator[Job]:
        """Read a unit. Only a stream that `keeps_rows` has rows to skip, and each of its jobs has consecutive rows."""

    def stop(self) -> None:
        """Make `run` return once the running batches have ended. Any thread or signal handler may call this."""
        self.is_stopping = True

    def run(
        self,
        on_progress: Callable[[float], None],
        on_item_progress: Callable[[str, float], None] = lambda name, fraction: None,
    ) -> None:
        """Score and commit the units.

        `on_progress` receives the weight that is finished among that of the pending units. `on_item_progress` receives
        the name of a slow item and its finished fraction, in another thread.

        Raises:
            EnsembleError: There are too many bad rows, the data does not match the inputs, or I/O failed.
        """
        self._on_item_progress = on_item_progress
        pool = ThreadPoolExecutor(self._threads, "score")
        finished = 0
        try:
            for unit, pairs in groupby(self._score_units(pool), itemgetter(0)):
                for fraction in self._write_unit(unit, map(itemgetter(1), pairs)):
                    on_progress(finished + unit.weight * fraction)
                finished += unit.weight
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # running batches end when the caller stops the server
        if self.is_stopping:
            self._check_error_count()

    def _write_unit(self, unit: WorkUnit, results: Iterator[ScoredBatch]) -> Iterator[float]:
        """Write a unit's results, commit it if they are complete, and yield its finished fraction after each."""
        segments = self._segments.get(unit.index, [])
        total = unit.rows
        started = time.monotonic()
        saved = started
        has_seen_stop = False
        with closing(UnitWriter(self._store, unit, segments, self._options.format, self._warn)) as writer:
            for result in self._save_on_failure(results, writer):
                writer.write(result.scored, result.errors, result.rows_read, result.files)
                self.rows += result.rows
                self.nan_rows += result.nan_rows
                self.unknown_categories += result.unknown_categories
                if result.ends_unit:
                    writer.commit()
                    yield 1.0
                    return
                now = time.monotonic()
                # After SIGTERM, SIGKILL may come before the running batches end.
                if self.keeps_rows and (now - saved > _SEGMENT_SECONDS or self.is_stopping != has_seen_stop):
                    writer.save_segment()
                    saved = now
                    has_seen_stop = self.is_stopping
                is_slow = now - started > max(_COUNT_SECONDS, writer.rows_read / _SLOW_ROWS_PER_SECOND)
                if total is None and is_slow and self.keeps_rows and not self.is_stopping:
                    total = 0
                    with suppress(DataError):  # records need not form a table
                        total = count_rows(unit.source, self._options.data.text_format)
                yield min(1.0, writer.rows_read / total) if total else 0.0
            writer.save_segment()

    def _save_on_failure(self, results: Iterator[ScoredBatch], writer: UnitWriter) -> Iterator[ScoredBatch]:
        while True:
            try:
                result = next(results, None)
            except BaseException:
                if self.keeps_rows:
                    writer.save_segment()
                raise
            if result is None:
                return
            yield result

    def _score_units(self, pool: ThreadPoolExecutor) -> Iterator[tuple[WorkUnit, ScoredBatch]]:
        """Yield the batches' results in order, and keep the pool busy with later ones, also of later units."""
        window: _Window = deque()
        for unit, job in self._list_all_jobs():
            if self.is_stopping:
                break
            window.append((unit, pool.submit(job)))
            while window and (len(window) > 2 * self._threads or window[0][1].done()):
                yield from self._poll_oldest(window)
        while window:
            yield from self._poll_oldest(window)

    def _list_all_jobs(self) -> Iterator[tuple[WorkUnit, Job]]:
        for unit in self._store.pending:
            segments = self._segments.get(unit.index)
            for job in self._list_jobs(unit, segments[-1].end if segments else 0):
                yield unit, job
            yield unit, partial(ScoredBatch, ends_unit=True)

    def _poll_oldest(self, window: _Window) -> Iterator[tuple[WorkUnit, ScoredBatch]]:
        """Yield the oldest result, or an empty one if that takes long."""
        # The pool starts the jobs in order, so this leaves no gap.
        while self.is_stopping and window and window[-1][1].cancel():
            window.pop()
        if not window:
            return
        unit, future = window[0]
        if wait([future], _POLL_SECONDS).done:
            yield unit, window.popleft()[1].result()
        else:
            yield unit, ScoredBatch()

    def _number_rows(self, rows: Sequence[int] | Any, name: str) -> dict[str, Any]:
        """Return the keys of a run without ids."""
        if not self._dataset.has_many_files:
            return {"row": rows}
        return {"file": pyarrow.repeat(pyarrow.scalar(to_unicode(name)), len(rows)), "row": rows}

    def _add_error(self, result: ScoredBatch, error: RowError) -> None:
        result.errors.append(error)
        with self._lock:
            self._errors += 1
            row = "" if error.row is None else f", row {error.row}"
            self.first_error = self.first_error or f"{error.file}{row}: {error.reason}"
            if not self.keeps_rows:
                self._check_error_count()
            elif self._has_too_many_errors():
                self.stop()

    def _has_too_many_errors(self) -> bool:
        return self._errors > self._options.max_errors

    def _check_error_count(self) -> None:
        if self._has_too_many_errors():
            example = f", such as {self.first_error}" if self.first_error else ""
            raise DataError(
                f"more than {self._options.max_errors} rows are bad{example}; "
                "to continue, run again with a higher --max-errors"
            )


class UnitWriter:
    """Appends results to the stored segments of a unit.

    Attributes:
        rows_read: The good and the bad rows so far, including those of the segments.
    """

    def __init__(
        self, store: PartStore, unit: WorkUnit, segments: Sequence[Segment], format: ScoreFormat, warn: Warn
    ) -> None:
        self._store = store
        self._unit = unit
        self._segments = list(segments)
        self._format = format
        self._warn = warn
        self._files: dict[str, str] = {}
        self.rows_read = self._count_stored_rows()
        self._begin_segment()

    def _count_stored_rows(self) -> int:
        return self._segments[-1].end if self._segments else 0

    def _begin_segment(self) -> None:
        self._errors: list[RowError] = []
        self._part = self._store.begin(self._unit)
        self._writing = ExitStack()
        self._writer = self._writing.enter_context(PartWriter(self._part.file, self._format, self._warn))

    def write(
        self,
        scored: Sequence[tuple[Mapping[str, Any], Outputs]],
        errors: Sequence[RowError],
        rows_read: int,
        files: Mapping[str, str],
    ) -> None:
        """Append the content of a `ScoredBatch`."""
        for keys, outputs in scored:
            self._writer.write(keys, outputs)
        self._errors += errors
        self._files |= files
        self.rows_read += rows_read

    def save_segment(self) -> None:
        """Store the rows since the latest segment, if there are any."""
        first = self._count_stored_rows()
        if self.rows_read == first:
            return
        self._writing.close()
        with self._part.file as file:
            self._segments.append(self._store.write_segment(self._unit, first, file, self._writer.rows, self._errors))
        self._begin_segment()

    def commit(self) -> None:
        """Publish the part with all rows, and remove its segments."""
        if self._segments:
            self._join_segments()
        self._writing.close()
        errors = sorted(self._errors, key=lambda error: error.row or 0)
        self._part.commit(self._writer.rows, errors, self.rows_read, self._files)
        self._store.remove_segments(self._segments)

    def _join_segments(self) -> None:
        self.save_segment()
        for segment in self._segments:
            with tempfile.TemporaryFile() as content:
                with self._store.open_segment(segment) as (errors, stream):
                    shutil.copyfileobj(stream, content)
                self._errors += errors
                content.seek(0)
                if segment.rows:
                    self._writer.append_part(content, segment.rows)

    def close(self) -> None:
        """Discard the rows that have not been stored."""
        with self._part:
            self._writer.discard()
            self._writing.close()
