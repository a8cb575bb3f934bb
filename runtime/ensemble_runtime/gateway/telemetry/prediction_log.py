"""Logs a random sample of requests to Parquet files, with the output of every member.

The event loop only copies tensors into a bounded buffer. A thread encodes and writes them, so that slow or broken
storage drops samples and delays no request.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO
from itertools import chain
from pathlib import Path
from random import Random
from secrets import token_hex
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.prediction_log import PredictionLog, format_digest_column, format_output_column
from ensemble_runtime.dispatch.leases import RowLease
from ensemble_runtime.dispatch.port import Outcome, RequestOptions
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.gateway.telemetry.counters import RequestCounters
from ensemble_runtime.shm.versions import LiveVersion
from ensemble_runtime.storage.upload import to_location
from ensemble_runtime.util.filesystems import publish, resolve_filesystem, storage_errors

_OBJECT_BYTES = 256
"""An upper bound of the memory that Python needs for an array or a sample, besides its data."""
_ROW_GROUP_BYTES = 4 << 20
"""The samples to encode at once. Parquet's encoder needs several times their size."""

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Sample:
    """One logged request."""

    id: str
    time_us: int
    version: LiveVersion
    missing: tuple[str, ...]
    rows: int
    tensors: list[NDArray[Any] | None]
    """One for each tensor column; None for a member without a result."""
    size: int


class PredictionLogger:
    """The prediction log of one gateway. Apart from `close`, its methods are for the event loop."""

    def __init__(self, config: RuntimeConfig, settings: PredictionLog, counters: RequestCounters) -> None:
        self._config, self._settings, self._count = config, settings, counters.record_logged
        counters.record_lost_samples()
        self._outputs = range(len(config.outputs))
        inputs = config.inputs if settings.include_inputs else ()
        self._input_types = [np.dtype(spec.numpy) for spec in inputs]
        self._columns = [(format_output_column(spec.name), spec) for spec in config.combined_outputs]
        self._columns += [(format_output_column(x.name, m.name), x) for m in config.members for x in config.outputs]
        self._columns += [(f"input_{spec.name}", spec) for spec in inputs]
        self._random = Random()
        self._skip = self._draw_skip()
        self._capacity = settings.buffer_mib << 20
        self._samples: deque[_Sample] = deque()
        self._added = self._removed = 0
        """The bytes that have entered and left the buffer. Each has one writer, so no lock is needed."""
        self._wake, self._is_closing = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="prediction-log", daemon=True)
        self._thread.start()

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
        self, request_id: str, lease: Any, options: RequestOptions, done: Callable[[Outcome], None]
    ) -> tuple[RequestOptions, Callable[[Outcome], None]]:
        """Return the options and the callback with which to submit a sampled request.

        It runs on all members, also in a cascade. It is recorded when its rows are freed, after the shadow members.
        """

        def on_outcome(outcome: Outcome) -> None:
            if outcome.answered:
                lease.on_free = partial(self._record, request_id, time.time_ns() // 1000, tuple(outcome.missing))
            done(outcome)

        return replace(options, individually=True), on_outcome

    def _record(self, request_id: str, time_us: int, missing: tuple[str, ...], lease: RowLease) -> None:
        assert lease.version is not None
        views: list[NDArray[Any] | None] = [lease.output(o) for o in self._outputs]
        for member, has_result in zip(self._config.members, lease.find_results(), strict=True):
            views += [lease.member_output(member.name, o) if has_result else None for o in self._outputs]
        for i, dtype in enumerate(self._input_types):
            views.append(np.ndarray((lease.rows, *lease.shapes[i]), dtype, lease.input(i)))
        size = sum([view.nbytes for view in views if view is not None]) + _OBJECT_BYTES * (len(views) + 1)
        size += lease.rows * (len(request_id) + _OBJECT_BYTES)  # every row of the file repeats the request's fields
        used = self._added - self._removed + size
        if used > self._capacity:
            self._count("buffer_full", 1)
            return
        tensors = [None if view is None else view.copy() for view in views]
        self._count("buffered", 1)
        self._added += size
        self._samples.append(_Sample(request_id, time_us, lease.version, missing, lease.rows, tensors, size))
        if 2 * used > self._capacity:
            self._wake.set()

    def close(self, timeout: float) -> None:
        """Write the buffered samples, waiting for at most `timeout` seconds."""
        self._is_closing = True
        self._wake.set()
        self._thread.join(timeout)
        if self._thread.is_alive():
            logger.warning("the prediction log was not written within %g s; its last requests are lost", timeout)

    def _run(self) -> None:
        while not self._is_closing or self._samples:
            self._wake.wait(0 if self._is_closing else self._settings.flush_seconds)
            self._wake.clear()
            if samples := [self._samples.popleft() for _ in range(len(self._samples))]:
                self._count(self._write(samples), len(samples))
                size = sum(sample.size for sample in samples)
                del samples
                self._removed += size

    def _write(self, samples: Sequence[_Sample]) -> str:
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
            logger.warning("dropped %d requests of the prediction log: %s", len(samples), error)
            return "write_failed"
        return "written"

    def _encode(self, samples: Sequence[_Sample]) -> BytesIO:
        content, tables = BytesIO(), map(self._build_table, _split_row_groups(samples))
        first = next(tables)
        repetitive = [field.name for field in first.schema if field.type == pa.string()]  # floats rarely repeat
        repetitive += [name + ".list.element" * len(x.shape) for name, x in self._columns if not x.datatype.fractions]
        with pq.ParquetWriter(content, first.schema, use_dictionary=repetitive) as writer:
            for table in chain([first], tables):
                writer.write_table(table)
        return content

    def _build_table(self, samples: Sequence[_Sample]) -> pa.Table:
        """Return a table with one row for each row of the requests."""
        rows = np.array([sample.rows for sample in samples])
        owners = np.repeat(np.arange(len(samples)), rows)

        def repeat(values: list[Any], datatype: pa.DataType) -> pa.Array:
            return pa.array(values, datatype).take(owners)

        columns = {
            "id": repeat([sample.id for sample in samples], pa.string()),
            "row": pa.array(np.arange(len(owners)) - (rows.cumsum() - rows)[owners], pa.int32()),
            "time": repeat([sample.time_us for sample in samples], pa.timestamp("us", "UTC")),
            "ensemble": pa.repeat(self._config.name, len(owners)),
            "revision": repeat([sample.version.id for sample in samples], pa.string()),
            "members_missing": repeat([sample.missing for sample in samples], pa.list_(pa.string())),
        }
        for c, (name, spec) in enumerate(self._columns):
            tensors = [sample.tensors[c] for sample in samples]
            is_present = np.array([tensor is not None for tensor in tensors])[owners]
            positions = pa.array(is_present.cumsum() - 1, mask=~is_present)
            columns[name] = _to_nested_lists([x for x in tensors if x is not None], spec).take(positions)
        for m, member in enumerate(self._config.members):
            digests = [sample.version.config.members[m].model.sha256 for sample in samples]
            columns[format_digest_column(member.name)] = repeat(digests, pa.string())
        return pa.table(columns)


def _measure_directory(directory: Path) -> int:
    size = 0
    for path in directory.glob("*.parquet"):
        with suppress(FileNotFoundError):  # uploaded meanwhile
            size += path.stat().st_size
    return size


def _split_row_groups(samples: Sequence[_Sample]) -> Iterator[Sequence[_Sample]]:
    start = size = 0
    for end, sample in enumerate(samples, 1):
        size += sample.size
        if size >= _ROW_GROUP_BYTES or end == len(samples):
            yield samples[start:end]
            start, size = end, 0


def _to_nested_lists(tensors: Sequence[NDArray[Any]], spec: TensorSpec) -> pa.Array:
    """Concatenate tensors (rows, *shape), whose shapes may differ, into one level of lists for each dimension."""
    flat = np.concatenate(tensors, axis=0 if spec.fixed else None).ravel() if tensors else np.empty(0, spec.numpy)
    if spec.text:
        values = pa.array([text.decode(errors="replace") for text in flat.tolist()], pa.string())
    else:
        values = pa.array(flat.astype(np.float32) if flat.dtype == np.float16 else flat)  # few readers support FP16
    found = [(sum(map(len, tensors)), *tensors[0].shape[1:])] if spec.fixed and tensors else [x.shape for x in tensors]
    shapes = np.array(found, np.int64).reshape(-1, 1 + len(spec.shape))
    for axis in range(len(spec.shape), 0, -1):
        lengths = np.repeat(shapes[:, axis], shapes[:, :axis].prod(axis=1))
        values = pa.ListArray.from_arrays(np.append(0, lengths.cumsum()).astype(np.int32), values)
    return values
