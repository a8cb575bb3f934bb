"""Writes the part of one unit, of which a run may store the first rows before it has the others."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from ensemble_runtime.data.tables.parsing import Warn
from ensemblectl.running.score.dataset import RowError, WorkUnit
from ensemblectl.running.score.parts import PartStore, Segment
from ensemblectl.running.score.writer import Outputs, PartWriter
from ensemblectl.util.choices import ScoreFormat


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
        """Append the content of a `BatchResult`."""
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
