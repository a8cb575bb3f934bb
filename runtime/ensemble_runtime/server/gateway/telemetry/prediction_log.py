"""Logs a random sample of requests to Parquet files, with the output of every member.

The event loop only copies tensors into a bounded buffer. A thread encodes and writes them, so that slow or broken
storage drops samples and delays no request.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO
from itertools import chain, cycle
from pathlib import Path
from random import Random
from secrets import token_hex
from typing import Any, cast

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from ensemble_runtime.config import ColumnType, RuntimeConfig, TensorSpec
from ensemble_runtime.config.prediction_log import (
    PredictionLog,
    format_digest_column,
    format_input_column,
    format_output_column,
)
from ensemble_runtime.config.record_columns import has_scalar_keys, list_record_keys
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.storage.upload import to_location
from ensemble_runtime.data.tables.column_values import NULL_TEXT, RowIds
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.server.dispatch.leases import RowLease
from ensemble_runtime.server.dispatch.port import InferenceOutcome, Lease, RequestOptions
from ensemble_runtime.server.gateway.telemetry.counters import RequestCounters
from ensemble_runtime.server.shm.versions import LiveVersion
from ensemble_runtime.util.filesystems import publish, resolve_filesystem, storage_errors

OBJECT_BYTES = 256
"""An upper bound of the memory that Python needs for an array or a sample, besides its data."""
_ROW_GROUP_BYTES = 4 << 20
"""The samples to encode at once. Parquet's encoder needs several times their size."""

Column = tuple[str, TensorSpec]
"""The name and the content of a tensor column."""
Cells = list[NDArray[Any] | None]
"""For each tensor column an array (rows, *shape), or None for nulls. A file is one row of bytes."""

logger = logging.getLogger(__name__)

_ARROW_TYPES = {ColumnType.INTEGER: pa.int64(), ColumnType.BOOLEAN: pa.bool_()}


@dataclass(slots=True)
class LoggedSample:
    """One logged request, or one of its items if those may differ in shape."""

    id: str
    time_us: int
    version: LiveVersion
    missing: tuple[str, ...]
    rows: int
    tensors: Cells
    first_row: int = 0
    """The index of its first row in the request."""
    row_ids: RowIds = ()
    """The IDs of its own rows, if the client has sent any."""

    @property
    def size(self) -> int:
        """The memory that it needs in the buffer, in bytes."""
        repeated = self.rows * (len(self.id) + OBJECT_BYTES)  # every row of the file repeats the request's fields
        return measure_cells(self.tensors) + repeated + sum(map(sys.getsizeof, self.row_ids))


def measure_cells(cells: Cells) -> int:
    """Return the memory that a copy of the arrays needs, in bytes."""
    return sum([_measure_array(cell) for cell in cells if cell is not None]) + OBJECT_BYTES * (len(cells) + 1)


def _measure_array(values: NDArray[Any]) -> int:
    if values.dtype.hasobject:  # unpadded texts
        return values.nbytes + sum(map(sys.getsizeof, values.flat))
    return values.nbytes


def copy_cells(cells: Cells) -> Cells:
    """Return arrays that own their memory."""
    return [None if cell is None else cell.copy() for cell in cells]


def list_output_columns(config: RuntimeConfig) -> list[Column]:
    """Return the columns of the combined outputs of rows, followed by those of each member."""
    columns = [(format_output_column(spec.name), spec) for spec in config.combined_outputs]
    for member in config.members:
        columns += [(format_output_column(spec.name, member.name), spec) for spec in config.outputs]
    return columns


def view_outputs(config: RuntimeConfig, lease: RowLease) -> Cells:
    """Return views of the arena for `list_output_columns`."""
    outputs = range(len(config.outputs))
    views: Cells = [lease.output(o) for o in outputs]
    for member, has_result in zip(config.members, lease.find_results(), strict=True):
        views += [lease.member_output(member.name, o) if has_result else None for o in outputs]
    return views


class PredictionLogger:
    """The prediction log of one gateway. Its public methods are for the event loop."""

    def __init__(self, config: RuntimeConfig, settings: PredictionLog, counters: RequestCounters) -> None:
        self._config, self._settings, self._count = config, settings, counters.record_logged
        counters.record_lost_samples()
        self._columns = self._list_columns()
        self._random = Random()
        self._skip = self._draw_skip()
        self._capacity = settings.buffer_mib << 20
        self._samples: deque[LoggedSample] = deque()
        self._added = self._removed = 0
        """The bytes that have entered and left the buffer. Each has one writer, so no lock is needed."""
        self._wake, self._is_closing = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="prediction-log", daemon=True)
        self._thread.start()

    def _list_columns(self) -> list[Column]:
        inputs = self._config.inputs if self._settings.include_inputs else ()
        return list_output_columns(self._config) + [(format_input_column(spec.name), spec) for spec in inputs]

    def should_sample(self) -> bool:
        """Return whether to log the next request."""
        if self._skip:
            self._skip -= 1
            return False
        self._skip = self._draw_skip()
        return True

    def _draw_skip(self) -> int:
        """Draw the number of requests before the next sample, which is cheaper than a draw for each request."""
        ratio = self._settings.sample_ratio
        return 0 if ratio == 1 else int(min(self._random.expovariate(-math.log1p(-ratio)), 2.0**62))

    def watch(
        self,
        request_id: str,
        row_ids: RowIds,
        lease: Lease,
        options: RequestOptions,
        done: Callable[[InferenceOutcome], None],
    ) -> tuple[RequestOptions, Callable[[InferenceOutcome], None]]:
        """Return the options and the callback with which to submit a sampled request.

        It runs on all members, also in a cascade. It is recorded when its rows are freed, after the shadow members.
        """

        def on_outcome(outcome: InferenceOutcome) -> None:
            if outcome.answered:
                rows = cast(RowLease, lease)
                rows.on_free = partial(
                    self._record, request_id, row_ids, time.time_ns() // 1000, tuple(outcome.missing)
                )
            done(outcome)

        return replace(options, individually=True), on_outcome

    def _record(
        self, request_id: str, row_ids: RowIds, time_us: int, missing: tuple[str, ...], lease: RowLease
    ) -> None:
        assert lease.version is not None
        views = view_outputs(self._config, lease)
        for i, spec in enumerate(self._config.inputs if self._settings.include_inputs else ()):
            views.append(np.ndarray((lease.rows, *lease.shapes[i]), spec.numpy, lease.input(i)))
        sample = LoggedSample(request_id, time_us, lease.version, missing, lease.rows, views, row_ids=row_ids)
        size = sample.size
        if not self._has_capacity(size):
            self._count("buffer_full", 1)
            return
        sample.tensors = copy_cells(views)
        self._append([sample], size)

    def _has_capacity(self, size: int) -> bool:
        return self._added - self._removed + size <= self._capacity

    def _append(self, samples: list[LoggedSample], size: int) -> None:
        """Add the samples of one request to the buffer. `size` is the sum of their sizes."""
        self._count("buffered", 1)
        self._added += size
        self._samples.extend(samples)
        if 2 * (self._added - self._removed) > self._capacity:
            self._wake.set()

    async def close(self, seconds: float) -> None:
        """Write the buffered samples, waiting for at most `seconds`."""
        self._is_closing = True
        self._wake.set()
        await asyncio.to_thread(self._thread.join, seconds)
        if self._thread.is_alive():
            logger.warning("the prediction log was not written within %g s; its last requests are lost", seconds)

    def _run(self) -> None:
        while not self._is_closing or self._samples:
            self._wake.wait(0 if self._is_closing else self._settings.flush_seconds)
            self._wake.clear()
            if samples := [self._samples.popleft() for _ in range(len(self._samples))]:
                self._count(self._write(samples), _count_requests(samples))
                size = sum(sample.size for sample in samples)
                del samples
                self._removed += size

    def _write(self, samples: Sequence[LoggedSample]) -> str:
        """Write one file, and return the result to count its samples under."""
        location, limit = to_location(self._settings.uri), self._settings.max_size_mib
        name = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{token_hex(8)}.parquet"
        try:
            with storage_errors(location):
                if limit is not None and _measure_directory(Path(location)) >= limit << 20:
                    return "storage_full"
                filesystem, directory = resolve_filesystem(location)
                publish(filesystem, self._encode(samples), f"{directory.rstrip('/')}/{name}")
        except EnsembleError as error:
            logger.warning("dropped %d requests of the prediction log: %s", _count_requests(samples), error)
            return "write_failed"
        return "written"

    def _encode(self, samples: Sequence[LoggedSample]) -> BytesIO:
        content, tables = BytesIO(), map(self._build_table, _split_row_groups(samples))
        first = next(tables)
        repetitive = [field.name for field in first.schema if field.type == pa.string()]  # floats rarely repeat
        repetitive += [name + ".list.element" * len(x.shape) for name, x in self._columns if not x.datatype.fractions]
        with pq.ParquetWriter(content, first.schema, use_dictionary=repetitive) as writer:
            for table in chain([first], tables):
                writer.write_table(table)
        return content

    def _build_table(self, samples: Sequence[LoggedSample]) -> pa.Table:
        """Return a table with one row for each row of the requests."""
        rows = np.array([sample.rows for sample in samples])
        owners = np.repeat(np.arange(len(samples)), rows)
        first_rows = np.array([sample.first_row for sample in samples])

        def repeat(values: list[Any], datatype: pa.DataType) -> pa.Array:
            return pa.array(values, datatype).take(owners)

        request_ids = repeat([sample.id for sample in samples], pa.string())
        positions = np.arange(len(owners)) - (rows.cumsum() - rows - first_rows)[owners]
        ids, row_numbers = _identify_rows(samples, request_ids, positions)
        columns = {
            "id": ids,
            "row": row_numbers,
            "request_id": request_ids,
            "time": repeat([sample.time_us for sample in samples], pa.timestamp("us", "UTC")),
            "ensemble": pa.repeat(self._config.name, len(owners)),
            "revision": repeat([sample.version.id for sample in samples], pa.string()),
            "members_missing": repeat([sample.missing for sample in samples], pa.list_(pa.string())),
        }
        for c, (name, spec) in enumerate(self._columns):
            tensors = [sample.tensors[c] for sample in samples]
            is_present = np.array([tensor is not None for tensor in tensors])[owners]
            indices = pa.array(is_present.cumsum() - 1, mask=~is_present)
            columns[name] = _to_arrow([x for x in tensors if x is not None], spec).take(indices)
        for m, member in enumerate(self._config.members):
            digests = [sample.version.config.members[m].model.sha256 for sample in samples]
            columns[format_digest_column(member.name)] = repeat(digests, pa.string())
        if self._settings.include_inputs:
            _add_named_columns(columns, self._config.request_signature.inputs)
        return pa.table(columns)


def _identify_rows(samples: Sequence[LoggedSample], request_ids: pa.Array, positions: NDArray[Any]) -> tuple[Any, Any]:
    """Return the columns `id` and `row`, by which labels are joined. A row with an ID of its own is that ID's row 0."""
    if not any(sample.row_ids for sample in samples):
        return request_ids, pa.array(positions, pa.int32())
    row_ids = [row_id for sample in samples for row_id in sample.row_ids or (None,) * sample.rows]
    ids = [row_id or request_id for row_id, request_id in zip(row_ids, request_ids.to_pylist(), strict=True)]
    has_own_id = [row_id is not None for row_id in row_ids]
    return pa.array(ids, pa.string()), pa.array(np.where(has_own_id, 0, positions), pa.int32())


def _count_requests(samples: Sequence[LoggedSample]) -> int:
    return sum(sample.first_row == 0 for sample in samples)


def _measure_directory(directory: Path) -> int:
    size = 0
    for path in directory.glob("*.parquet"):
        with suppress(FileNotFoundError):  # uploaded meanwhile
            size += path.stat().st_size
    return size


def _split_row_groups(samples: Sequence[LoggedSample]) -> Iterator[Sequence[LoggedSample]]:
    start = size = 0
    for end, sample in enumerate(samples, 1):
        size += sample.size
        if size >= _ROW_GROUP_BYTES or end == len(samples):
            yield samples[start:end]
            start, size = end, 0


def _to_arrow(tensors: Sequence[NDArray[Any]], spec: TensorSpec) -> pa.Array:
    if isinstance(spec, ItemSpec) and spec.is_file:
        return pa.array([file.tobytes() for file in tensors], pa.binary())
    return _to_nested_lists(tensors, spec)


def _to_strings(flat: NDArray[Any], spec: TensorSpec) -> pa.Array:
    """Decode the elements of a BYTES tensor. In a Text column, the spelling of null becomes null."""
    texts: list[str | None] = []
    for element, column_type in zip(flat.tolist(), cycle(spec.column_types or [None])):
        text = element.decode(errors="replace")
        is_null = column_type is ColumnType.TEXT and text == NULL_TEXT
        texts.append(None if is_null else text)
    return pa.array(texts, pa.string())


def _to_nested_lists(tensors: Sequence[NDArray[Any]], spec: TensorSpec) -> pa.Array:
    """Concatenate tensors (rows, *shape), whose shapes may differ, into one level of lists for each dimension."""
    flat = np.concatenate(tensors, axis=0 if spec.fixed else None).ravel() if tensors else np.empty(0, spec.numpy)
    if spec.text:
        values = _to_strings(flat, spec)
    else:
        values = pa.array(flat.astype(np.float32) if flat.dtype == np.float16 else flat)  # few readers support FP16
    found = [(sum(map(len, tensors)), *tensors[0].shape[1:])] if spec.fixed and tensors else [x.shape for x in tensors]
    shapes = np.array(found, np.int64).reshape(-1, 1 + len(spec.shape))
    for axis in range(len(spec.shape), 0, -1):
        lengths = np.repeat(shapes[:, axis], shapes[:, :axis].prod(axis=1))
        values = pa.ListArray.from_arrays(np.append(0, lengths.cumsum()).astype(np.int32), values)
    return values


def _add_named_columns(columns: dict[str, pa.Array], inputs: Sequence[TensorSpec]) -> None:
    """Split the logged inputs into their columns. A name that the log itself uses gets its input's as a prefix."""
    reserved = set(columns)
    for spec in inputs:
        source = format_input_column(spec.name)
        if source not in reserved or not has_scalar_keys(spec) or columns[source].null_count:
            continue
        values = columns[source]
        for _ in spec.shape:
            values = values.flatten()
        names = list_record_keys(spec)
        table = values.to_numpy(zero_copy_only=False).reshape(-1, len(names))
        for position, name in enumerate(names):
            column_type = spec.column_types[position] if spec.column_types else None
            column = _convert_column(table[:, position], column_type, is_text=spec.text)
            columns[f"{source}.{name}" if name in reserved else name] = column


def _convert_column(values: NDArray[Any], column_type: ColumnType | None, *, is_text: bool) -> pa.Array:
    if is_text:
        has_empty_nulls = column_type not in (None, ColumnType.TEXT)
        return pa.array(values, pa.string(), mask=values == "" if has_empty_nulls else None)
    numbers = pa.array(values, from_pandas=True)  # NaN becomes null
    if column_type in _ARROW_TYPES and values.dtype.kind == "f":
        return numbers.cast(_ARROW_TYPES[column_type])
    return numbers
