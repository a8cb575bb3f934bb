"""Executes batches on a GPU in streams: upload, computation and download overlap those of other batches.

A batch is filled up to one of a few sizes, for which everything is prepared. What fills it are rows of earlier batches,
at first zeros: any of them is something that the model can read.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.backends.base import Array
from ensemble_runtime.config import IN_FLIGHT
from ensemble_runtime.devices.cuda import CudaContext, Event, MemoryCopy, Stream
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows
from ensemble_runtime.engines.cuda.executor import FinishBatch, LaunchBatch, RequestIds
from ensemble_runtime.engines.cuda.memory import DeviceInputs, DeviceRows, PinnedRows, contiguous_ranges

_MIN_COPY_BYTES = 2**14
"""Bytes: runs of rows that are shorter than this on average are gathered on the host, and cross together."""


@dataclass(frozen=True, slots=True)
class StreamProgram:
    """A model on the device, which reads its inputs from the same places in every run, and so with its outputs."""

    stream: Stream
    inputs: Sequence[DeviceRows]
    outputs: Sequence[DeviceRows]
    sizes: Sequence[int]
    runs: Sequence[Callable[[], None]]
    """By size: has the stream compute so many rows."""


def padded_sizes(largest: int) -> list[int]:
    """The sizes that batches are filled up to: powers of two, and the largest."""
    return [*(1 << i for i in range((largest - 1).bit_length())), largest]


class _BatchBuffers:
    """What one batch in flight has of its own."""

    def __init__(self, cuda: CudaContext, inputs: Sequence[Array], outputs: Sequence[Array], largest: int) -> None:
        gathered = largest if sum(x.nbytes // len(x) for x in inputs) < _MIN_COPY_BYTES else 0
        self.gathered = [PinnedRows(cuda, x, gathered) for x in inputs]
        self.outputs = [DeviceRows(cuda, x, largest) for x in outputs]
        self.answers = [PinnedRows(cuda, x, largest) for x in outputs]
        self.arrived, self.computed, self.left = Event(cuda), Event(cuda), Event(cuda, blocking=True)


@dataclass(frozen=True, slots=True)
class _Batch:
    """A batch on its way."""

    place: _BatchBuffers
    rows: Rows
    count: int
    download: slice
    """Which of the outputs come down: all, or only the sums behind those of the model."""


class StreamExecutor:
    """The way of a member whose model is a program."""

    def __init__(self, uploads: DeviceInputs, program: StreamProgram, adapter: BatchAdapter) -> None:
        """Make room for as many batches as may be in flight.

        Args:
            uploads: Of the adapter's inputs.
            program: Computes.
            adapter: The member's; `through` has the rows stand elsewhere.

        Raises:
            OutOfMemoryError: the device has no room.
        """
        self._uploads, self._program, self._adapter = uploads, program, adapter
        self._down = Stream(uploads.cuda)
        self._free: SimpleQueue[_BatchBuffers] = SimpleQueue()
        for _ in range(IN_FLIGHT):
            self._free.put(_BatchBuffers(uploads.cuda, adapter.inputs, adapter.written, program.sizes[-1]))
        self._own = len(adapter.outputs)
        """Outputs of the model; behind them are sums."""
        self._row_bytes = sum(x.row_bytes for x in program.inputs)

    def through(self, adapter: BatchAdapter, uploads: DeviceInputs) -> StreamExecutor:
        """See `Way.through`."""
        found = copy(self)
        found._adapter, found._uploads = adapter, uploads
        return found

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        """See `Way.begin`."""
        place, count, parts = self._free.get(), len(requests), contiguous_ranges(rows)
        everything = individually or self._adapter.sums is None
        batch = _Batch(place, rows, count, slice(None if everything else self._own, None))
        if self._gathers(parts, count):
            return partial(self._queue, batch, partial(self._gather, place, rows, count))
        try:
            self._uploads.bring(rows, requests)
            place.arrived.record(self._uploads.stream)  # behind what other members have brought, too
        except BaseException:
            self._free.put(place)
            raise
        return partial(self._queue, batch, partial(self._read, place, parts))

    def copies(self, rows: Rows) -> tuple[Callable[[], None], Callable[[], None]]:
        """What copies the rows of a batch there, and its answers back, each alone and to the end: to be measured."""
        parts, requests = contiguous_ranges(rows), itertools.count(1)
        count = sum(number for _, number in parts)
        place = self._free.get()
        self._free.put(place)

        def upload() -> None:
            if not self._gathers(parts, count):  # those cross where they are computed
                self._uploads.bring(rows, np.full(count, next(requests)))
                self._uploads.stream.synchronize()

        def download() -> None:
            self._fetch(place, count, slice(self._own))
            self._down.synchronize()

        return upload, download

    def _gathers(self, parts: Sequence[tuple[int, int]], count: int) -> bool:
        return count * self._row_bytes < _MIN_COPY_BYTES * len(parts)

    def _queue(self, batch: _Batch, read: Callable[[], None]) -> FinishBatch:
        program, stream, download, place = self._program, self._program.stream, self._down, batch.place
        try:
            self._uploads.cuda.make_current()
            read()
            program.runs[bisect_left(program.sizes, batch.count)]()
            for own, there in zip(place.outputs, program.outputs, strict=True):
                stream.copy_on_device(own.at(0), there.at(0), batch.count * there.row_bytes)
            place.computed.record(stream)
            download.wait_event(place.computed)
            self._fetch(place, batch.count, batch.download)
            place.left.record(download)
        except BaseException:
            self._free.put(place)
            raise
        return partial(self._finish, batch)

    def _fetch(self, place: _BatchBuffers, count: int, which: slice) -> None:
        for own, answers in zip(place.outputs[which], place.answers[which], strict=True):
            self._down.download(MemoryCopy(own.at(0), answers.rows.ctypes.data, count * own.row_bytes))

    def _finish(self, batch: _Batch) -> NDArray[np.bool_] | None:
        place, adapter = batch.place, self._adapter
        try:
            self._uploads.cuda.make_current()
            place.left.wait()
            answers = [answers.rows[: batch.count] for answers in place.answers]
            if adapter.sums is not None:
                sound, only_sums = adapter.sums.put(batch.rows, answers[self._own :]), batch.download.start is not None
                if only_sums and sound:
                    return None
                if only_sums:  # what each member answers tells whose fault it is
                    self._fetch(place, batch.count, slice(self._own))
                    place.left.record(self._down)
                    place.left.wait()
            return adapter.write_outputs(batch.rows, answers[: self._own])
        finally:
            self._free.put(place)

    def _read(self, place: _BatchBuffers, parts: Sequence[tuple[int, int]]) -> None:
        """Have the program's inputs filled with rows that are on the device, or on their way."""
        self._program.stream.wait_event(place.arrived)
        for there, own in zip(self._uploads.there, self._program.inputs, strict=True):
            filled = 0
            for first, count in parts:
                self._program.stream.copy_on_device(own.at(filled), there.at(first), count * own.row_bytes)
                filled += count

    def _gather(self, place: _BatchBuffers, rows: Rows, count: int) -> None:
        """The same with rows from the host."""
        for table, gathered, own in zip(self._uploads.tables, place.gathered, self._program.inputs, strict=True):
            gathered.rows[:count] = table[rows]
            self._program.stream.upload(MemoryCopy(own.at(0), gathered.rows.ctypes.data, count * own.row_bytes))
