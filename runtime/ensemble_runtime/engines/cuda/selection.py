"""Chooses how a member's batches are executed on a GPU: the fastest way that gives the same answers, tried at load.

CUDA graphs are captured meanwhile, in which time no other thread of the process may use the device.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Protocol

import numpy as np

from ensemble_runtime.backends.base import Array
from ensemble_runtime.backends.checks import classify_error, random_rows, summarize_error
from ensemble_runtime.config import IN_FLIGHT, Member, ModelFormat, Precision, TensorSpec
from ensemble_runtime.devices.cuda import CudaError, Stream
from ensemble_runtime.engines.batch_adapter import BatchAdapter, Rows, allocate_shared_table
from ensemble_runtime.engines.cuda.executor import BatchExecutor, SyncExecutor
from ensemble_runtime.engines.cuda.memory import DeviceInputs, DeviceRows
from ensemble_runtime.engines.cuda.streams import StreamExecutor, StreamProgram, padded_sizes
from ensemble_runtime.errors import EnsembleError

logger = logging.getLogger(__name__)

_LENGTH = 1
_SAMPLES = 5
TOLERANCE = {Precision.FP32_STRICT: 1e-3, Precision.FP32: 1e-2, Precision.FP16: 5e-2, Precision.BF16: 5e-2}
"""Tolerances relative to the largest number: another batch size may use another algorithm, or TF32."""


class StreamCompiler(Protocol):
    """Makes programs of a model."""

    def runs(
        self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]
    ) -> list[Callable[[], None]]:
        """By size what has the stream compute so many rows; behind the model's outputs there may be sums of them.

        Raises:
            Exception: whatever its library raises on a model that cannot be computed so.
        """


class StreamModel:
    """A model on a device in a stream of its own, as CUDA graphs or operator by operator."""

    def __init__(self, member: Member, adapter: BatchAdapter, uploads: DeviceInputs, *, graphs: bool) -> None:
        """Between the tables of an adapter.

        Raises:
            Exception: whatever its library raises where that cannot be.
        """
        self._adapter, self._uploads, self._stream = adapter, uploads, Stream(uploads.cuda)
        library = _library(member, adapter)
        assert library is not None, "asked before"
        self._compiler = library(self._stream, graphs=graphs, terms=adapter.sums.terms if adapter.sums else ())

    def way(self, steps: Sequence[int]) -> StreamExecutor:
        """The way of batches that are filled up to one of these sizes."""
        cuda, largest = self._uploads.cuda, steps[-1]
        given, answered = (
            [DeviceRows(cuda, table, largest) for table in tables]
            for tables in (self._adapter.inputs, self._adapter.written)
        )
        for rows in (*given, *answered):
            self._stream.clear(rows.at(0), largest * rows.row_bytes)
        self._stream.synchronize()
        program = StreamProgram(self._stream, given, answered, steps, self._compiler.runs(given, answered, steps))
        return StreamExecutor(self._uploads, program, self._adapter)


def select_executor(
    member: Member, inputs: Sequence[TensorSpec], adapter: BatchAdapter, largest: int, uploads: DeviceInputs
) -> BatchExecutor:
    """The way of a member whose model has been warmed up. The thread that calls this has to be the one that computes.

    Args:
        member: Its format and precision.
        inputs: The manifest's.
        adapter: Between the tables that it will serve.
        largest: The largest batch.
        uploads: Of the adapter's inputs.

    Raises:
        EnsembleError: The model fails on its own by now, as where others have taken the memory since.
    """
    if not compilable(member, adapter):
        return SyncExecutor(adapter)
    uploads.cuda.make_current()  # else only a thread that torch has used knows the device
    try:
        return _looked_for(member, inputs, adapter, largest, uploads)
    except EnsembleError:
        raise
    except Exception as error:  # whatever the libraries raise
        raise classify_error(
            error, f"member '{member.name}': fails on full batches: {summarize_error(error)}"
        ) from error


def _looked_for(
    member: Member, inputs: Sequence[TensorSpec], adapter: BatchAdapter, largest: int, uploads: DeviceInputs
) -> BatchExecutor:
    trial = ExecutorBenchmark(inputs, adapter, largest, uploads, TOLERANCE[member.precision])
    found = _tried(member, trial, graphs=True) or _tried(member, trial, graphs=False)
    if found is not None and found[1] < trial.alone:
        return found[0]
    reopen_model(adapter)
    trial.compute()
    return SyncExecutor(adapter)


def _tried(member: Member, trial: ExecutorBenchmark, *, graphs: bool) -> tuple[StreamExecutor, float] | None:
    """A way with the seconds that a batch takes, if it answers as the model does. One that does not has gone then."""
    what = "as CUDA graphs" if graphs else "operator by operator"
    try:
        way = StreamModel(member, trial.adapter, trial.uploads, graphs=graphs).way(padded_sizes(trial.largest))
        seconds = trial.seconds(way)
    except Exception as error:  # whatever the libraries raise; the model itself has been warmed up
        trial.settle()
        logger.info("member '%s' is not computed %s: %s", member.name, what, summarize_error(error))
        return None
    logger.info("member '%s' %s: %.3g ms a batch, %.3g by itself", member.name, what, 1e3 * seconds, 1e3 * trial.alone)
    return way, seconds


def compilable(member: Member, adapter: BatchAdapter) -> bool:
    """Whether a model is a library's own, and does not e.g. compute row by row."""
    return _library(member, adapter) is not None


def _library(member: Member, adapter: BatchAdapter) -> Callable[..., StreamCompiler] | None:
    """What makes a compiler."""
    model = adapter.model
    if member.model.format is ModelFormat.ONNX:
        from ensemble_runtime.backends.onnx.model import OnnxModel
        from ensemble_runtime.engines.cuda.onnx_graphs import OnnxCompiler  # here: members of other formats do without

        return partial(OnnxCompiler, model) if isinstance(model, OnnxModel) and model.has_plain_io else None
    from ensemble_runtime.backends.torch.model import TorchModel
    from ensemble_runtime.engines.cuda.torch_graphs import TorchCompiler

    return partial(TorchCompiler, model) if isinstance(model, TorchModel) else None


def reopen_model(adapter: BatchAdapter) -> None:
    """Give a model back the session that it had before it was tried otherwise."""
    if hasattr(adapter.model, "reopen"):
        adapter.model.reopen()


class ExecutorBenchmark:
    """Made-up batches: what the model answers by itself, and how soon."""

    def __init__(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, largest: int, uploads: DeviceInputs, tolerance: float
    ) -> None:
        """Have the adapter's model compute some.

        Args:
            inputs: The manifest's.
            adapter: Between the tables that it will serve.
            largest: Rows of a batch, at the most.
            uploads: Of the adapter's inputs.
            tolerance: By how much answers may differ.
        """
        self.adapter, self.uploads, self.largest = adapter, uploads, largest
        """Of the member, as it will serve."""
        self._tolerance, self._requests = tolerance, 0
        rows = IN_FLIGHT * largest
        given, answers = ([allocate_shared_table(spec, rows) for spec in specs] for specs in (inputs, adapter.specs))
        sums = adapter.sums
        if sums is not None:  # those tables are in use where others serve
            sums = replace(sums, tables=[np.zeros((rows, *x.shape[1:]), x.dtype) for x in sums.tables])
        self._made_up = replace(adapter, inputs=given, outputs=answers, sums=sums)
        self._answers = self._made_up.written
        self._brought = DeviceInputs(uploads.cuda, given)
        self._turn = 0
        random = np.random.default_rng(0)
        for table, spec in zip(given, inputs, strict=True):
            table[...] = random_rows(spec, rows, _LENGTH, random)
        self._expected = []
        for batch in self._batches():
            self._made_up.compute(batch)
            self._expected.append([table[batch] for table in self._answers])
        self.alone = self._seconds(SyncExecutor(self._made_up))
        """Seconds of a batch that the model computes by itself."""

    def settle(self) -> None:
        """Let copies that were begun come to their end: their memory goes with the trial."""
        with suppress(CudaError):  # then the next who computes fails, and tells
            self._brought.stream.synchronize()

    def compute(self) -> None:
        """Have the model compute a batch by itself."""
        self._made_up.compute(slice(0, self.largest))

    def seconds(self, way: BatchExecutor) -> float:
        """Of a batch among others that way.

        Raises:
            ValueError: it answers otherwise.
        """
        tried = way.through(self._made_up, self._brought)
        for batch, expected in zip(self._batches(), self._expected, strict=True):
            tried.begin(batch, self._next_requests(batch))()()
            for right, table in zip(expected, self._answers, strict=True):
                if not _is_close(table[batch], right, self._tolerance):
                    raise ValueError("its answers differ then")
        return self._seconds(tried)

    def _batches(self) -> Iterator[Rows]:
        """Of several sizes, adjacent and scattered; more than are in flight, since a place may keep what it saw."""
        random = np.random.default_rng(0)
        for turn in range(2 * IN_FLIGHT):
            for table in self._made_up.inputs:  # other rows in each place; to make up new ones would take seconds
                table[...] = np.roll(table, turn - self._turn, axis=0)
            self._turn = turn
            count = self.largest if turn % 2 else 1 + self.largest // 2
            scattered = random.permutation(IN_FLIGHT * self.largest)[:count]
            yield slice(turn % 2, turn % 2 + count) if turn % 3 else scattered

    def _next_requests(self, rows: Rows) -> np.ndarray[tuple[int], np.dtype[np.int64]]:
        self._requests += 1
        return np.full(rows.stop - rows.start if isinstance(rows, slice) else len(rows), self._requests)

    def _seconds(self, way: BatchExecutor) -> float:
        batches = [slice(i * self.largest, (i + 1) * self.largest) for i in range(IN_FLIGHT)]

        def look() -> float:
            begin = time.perf_counter()
            begun = [way.begin(rows, self._next_requests(rows), individually=False) for rows in batches]
            for synchronize in [queue() for queue in begun]:
                synchronize()
            return (time.perf_counter() - begin) / IN_FLIGHT

        return median(look() for _ in range(_SAMPLES))


def _is_close(found: Array, expected: Array, tolerance: float) -> bool:
    if expected.dtype.kind != "f":
        return bool((found == expected).mean() >= 1 - tolerance)
    scale = float(np.abs(expected).max(initial=0))
    return bool(np.allclose(found, expected, rtol=0, atol=tolerance * scale, equal_nan=True))
