"""Selects the executor for a member's batches on a GPU when the member is loaded.

CUDA graphs are captured during the selection, so no other thread of the process may use the device meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from statistics import median
from typing import Any

import numpy as np

from ensemble_runtime.backends.base import Array, Rows
from ensemble_runtime.backends.checks import classify_error, random_rows, summarize_error
from ensemble_runtime.config import IN_FLIGHT, Member, Precision, TensorSpec
from ensemble_runtime.devices.cuda import CudaError
from ensemble_runtime.engines.autotune import Benchmark, Policy, autotune, sole_result
from ensemble_runtime.engines.base import Candidate
from ensemble_runtime.engines.batch_adapter import BatchAdapter, allocate_shared_table
from ensemble_runtime.engines.cuda.executor import BatchExecutor, SyncExecutor
from ensemble_runtime.engines.cuda.memory import DeviceInputs, RequestIds
from ensemble_runtime.engines.cuda.streams import StreamModel, StreamTarget, padded_sizes
from ensemble_runtime.engines.registry import find_candidates
from ensemble_runtime.errors import EnsembleError

TOLERANCE = {Precision.FP32_STRICT: 1e-3, Precision.FP32: 1e-2, Precision.FP16: 5e-2, Precision.BF16: 5e-2}
"""Tolerances relative to the largest output value. A padded batch may use another algorithm, or TF32."""
_SAMPLES = 5


def select_executor(
    member: Member,
    inputs: Sequence[TensorSpec],
    adapter: BatchAdapter,
    max_batch_size: int,
    device_inputs: DeviceInputs,
) -> BatchExecutor:
    """Return the fastest executor for a warmed-up model. Call this in the thread that will run the batches.

    Args:
        member: Supplies the name and the precision.
        inputs: The manifest's inputs.
        adapter: The model and the tables that it will serve.
        max_batch_size: The largest batch.
        device_inputs: The mirror of the adapter's inputs.

    Raises:
        EnsembleError: The model itself fails, for example because other members have since taken the memory.
    """
    reference: BatchExecutor = SyncExecutor(adapter)
    candidates = [_as_executor(each, max_batch_size) for each in stream_candidates(adapter, device_inputs)]
    if not candidates:
        return reference
    device_inputs.cuda.make_current()  # otherwise only threads that torch has used have a context
    try:
        workload = SyntheticWorkload(inputs, adapter, max_batch_size, device_inputs)
        benchmark = _StreamBenchmark(workload, TOLERANCE[member.precision])
        choices = autotune(f"member '{member.name}'", reference, candidates, benchmark, policy=Policy.FIRST)
        if sole_result(choices) is reference:
            reopen_model(adapter)
            workload.run_model()
        return sole_result(choices)
    except EnsembleError:
        raise
    except Exception as error:  # libraries raise many classes
        message = f"member '{member.name}': fails on full batches: {summarize_error(error)}"
        raise classify_error(error, message) from error


def stream_candidates(adapter: BatchAdapter, device_inputs: DeviceInputs) -> list[Candidate[StreamModel]]:
    """Return the stream engines that apply to the adapter's model."""
    return find_candidates(adapter.model, "stream", StreamTarget(adapter, device_inputs))


def reopen_model(adapter: BatchAdapter) -> None:
    """Restore the model's original session, if a stream engine has replaced it."""
    if hasattr(adapter.model, "reopen"):
        adapter.model.reopen()


def _as_executor(candidate: Candidate[Any], max_batch_size: int) -> Candidate[BatchExecutor]:
    """Make a stream engine's candidate build an executor for all batch sizes."""

    def build() -> BatchExecutor | None:
        model: StreamModel | None = candidate.build()
        return None if model is None else model.create_executor(padded_sizes(max_batch_size))

    return replace(candidate, build=build, close=None)


class SyntheticWorkload:
    """Synthetic batches in private tables, with the outputs that the model itself returns for them."""

    def __init__(
        self, inputs: Sequence[TensorSpec], adapter: BatchAdapter, batch_size: int, device_inputs: DeviceInputs
    ) -> None:
        """Generate batches of up to `batch_size` rows, and run the adapter's model on them."""
        self.batch_size, self._last_request, self._rotation = batch_size, 0, 0
        rows = IN_FLIGHT * batch_size
        tables, outputs = ([allocate_shared_table(spec, rows) for spec in specs] for specs in (inputs, adapter.specs))
        sums = adapter.sums
        if sums is not None:  # other cells may already be serving from the real tables
            sums = replace(sums, tables=[np.zeros((rows, *x.shape[1:]), x.dtype) for x in sums.tables])
        self.adapter = replace(adapter, inputs=tables, outputs=outputs, sums=sums)
        self._outputs = self.adapter.written
        self._device_inputs = DeviceInputs(device_inputs.cuda, tables)
        random = np.random.default_rng(0)
        for table, spec in zip(tables, inputs, strict=True):
            table[...] = random_rows(spec, rows, 1, random)
        self._expected = []
        for batch in self._batches():
            self.adapter.compute(batch)
            self._expected.append([table[batch] for table in self._outputs])

    def verify(self, executor: BatchExecutor, tolerance: float) -> str | None:
        """Return how the executor's outputs differ from the model's, or None if they match."""
        executor = executor.rebind(self.adapter, self._device_inputs)
        for batch, expected in zip(self._batches(), self._expected, strict=True):
            executor.begin(batch, self._next_requests(batch))()()
            for reference, table in zip(expected, self._outputs, strict=True):
                if not _is_close(table[batch], reference, tolerance):
                    return f"outputs differ from the reference by more than {tolerance:g}"
        return None

    def time(self, executor: BatchExecutor) -> float:
        """Return the executor's median seconds per full batch, with the maximum number of batches in flight."""
        executor = executor.rebind(self.adapter, self._device_inputs)
        batches = [slice(i * self.batch_size, (i + 1) * self.batch_size) for i in range(IN_FLIGHT)]

        def sample() -> float:
            start = time.perf_counter()
            launches = [executor.begin(rows, self._next_requests(rows), individually=False) for rows in batches]
            for finish in [launch() for launch in launches]:
                finish()
            return (time.perf_counter() - start) / IN_FLIGHT

        return median(sample() for _ in range(_SAMPLES))

    def run_model(self) -> None:
        """Run the model itself on a full batch."""
        self.adapter.compute(slice(0, self.batch_size))

    def drain(self) -> None:
        """Wait for pending uploads, whose memory is freed with the workload."""
        with suppress(CudaError):  # the next computation reports the error
            self._device_inputs.stream.synchronize()

    def _batches(self) -> Iterator[Rows]:
        """Yield adjacent and scattered batches of several sizes. There are enough to reuse every batch buffer."""
        random = np.random.default_rng(0)
        for turn in range(2 * IN_FLIGHT):
            for table in self.adapter.inputs:  # changes every row; generating new ones would take seconds
                table[...] = np.roll(table, turn - self._rotation, axis=0)
            self._rotation = turn
            count = self.batch_size if turn % 2 else 1 + self.batch_size // 2
            scattered = random.permutation(IN_FLIGHT * self.batch_size)[:count]
            yield slice(turn % 2, turn % 2 + count) if turn % 3 else scattered

    def _next_requests(self, rows: Rows) -> RequestIds:
        self._last_request += 1
        return np.full(rows.stop - rows.start if isinstance(rows, slice) else len(rows), self._last_request)


class _StreamBenchmark(Benchmark[BatchExecutor]):
    """Times the reference in advance, because building a stream engine may replace the model's session."""

    def __init__(self, workload: SyntheticWorkload, tolerance: float) -> None:
        self.sizes = (workload.batch_size,)
        self._workload, self._tolerance = workload, tolerance
        self._reference_seconds = workload.time(SyncExecutor(workload.adapter))

    def verify(self, result: BatchExecutor, tolerance: float | None) -> str | None:
        return self._workload.verify(result, self._tolerance if tolerance is None else tolerance)

    def time(self, best: BatchExecutor, challenger: BatchExecutor, size: int) -> Sequence[float]:
        return self._reference_seconds, self._workload.time(challenger)

    def reset(self) -> None:
        self._workload.drain()


def _is_close(actual: Array, expected: Array, tolerance: float) -> bool:
    if expected.dtype.kind != "f":
        return bool((actual == expected).mean() >= 1 - tolerance)
    scale = float(np.abs(expected).max(initial=0))
    return bool(np.allclose(actual, expected, rtol=0, atol=tolerance * scale, equal_nan=True))
