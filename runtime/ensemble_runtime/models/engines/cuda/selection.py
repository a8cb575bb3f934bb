"""Selects the stream engine of a model file on a GPU, such as its CUDA graphs, when the member is loaded.

A graph replays fixed addresses, so it may fail to capture, or return stale values without any error. Building one may
also replace the session of the model that it must be compared with. `select_stream_engine` is therefore the only way
in which a member gets one. Its two callers differ only in how they feed the model:

- `select_executor` here uploads rows straight from the arena's tables, and keeps several batches in flight.
- `members.gpu_graphs` passes arrays to a blocking model, if they come from a tokenizer or vary in shape.

CUDA graphs are captured during the selection, so no other thread of the process may use the device meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from statistics import median
from typing import TypeVar

import numpy as np

from ensemble_runtime.checks.outputs import are_outputs_close, measure_scales
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import IN_FLIGHT, DeviceKind, Member, Precision, TensorSpec
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.models.backends.attributes import read_attributes
from ensemble_runtime.models.backends.base import Array, Model, Rows
from ensemble_runtime.models.backends.checks import classify_errors
from ensemble_runtime.models.backends.wrappers import strip_postprocessing
from ensemble_runtime.models.devices.cuda import CudaError
from ensemble_runtime.models.engines.autotune import (
    UNVERIFIED,
    Benchmark,
    Choice,
    Policy,
    autotune,
    find_distinct_rows,
    make_varied_batch,
    sole_result,
)
from ensemble_runtime.models.engines.base import Candidate
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, allocate_shared_table
from ensemble_runtime.models.engines.cuda.executor import (
    BatchExecutor,
    SyncExecutor,
    release_device_memory,
    search_convolution_algorithms,
)
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs, RequestIds
from ensemble_runtime.models.engines.cuda.streams import (
    CompilerFactory,
    Preprocessed,
    create_stream_executor,
    padded_sizes,
    strip_input_selection,
)
from ensemble_runtime.models.engines.guard import set_standby, unwrap_engine
from ensemble_runtime.models.engines.registry import find_candidates
from ensemble_runtime.models.engines.tuning_cache import TuningCache

TOLERANCE = {precision: get_tolerance(precision, DeviceKind.GPU).relative for precision in Precision}
"""A padded batch may use another algorithm, or TF32."""
_SAMPLES = 5

_Result = TypeVar("_Result")


def select_executor(
    member: Member,
    inputs: Sequence[TensorSpec],
    adapter: BatchAdapter,
    max_batch_size: int,
    device_inputs: DeviceInputs,
    cache: TuningCache | None = None,
) -> BatchExecutor:
    """Return the fastest executor for a warmed-up model. Call this in the thread that will run the batches.

    Args:
        member: Supplies the name and the precision.
        adapter: The model and the tables that it will serve.
        device_inputs: The mirror of the adapter's inputs.
        cache: Records the decision, and holds the demoted engines.

    Raises:
        EnsembleError: The model itself fails, for example because other members have since taken the memory.
    """
    reference: BatchExecutor = SyncExecutor(adapter)
    engines = _find_pipelines(member, strip_postprocessing(adapter.model), inputs)
    if not engines:
        return reference
    device_inputs.cuda.make_current()  # otherwise only threads that torch has used have a context
    with classify_errors(f"member '{member.name}': fails on full batches", EnsembleError):
        release_device_memory()  # the warm-up ran on another stream, whose cached blocks this thread cannot reuse
        workload = SyntheticWorkload(inputs, adapter, max_batch_size, device_inputs, TOLERANCE[member.precision])

        def build(stages: Sequence[Candidate[CompilerFactory]]) -> BatchExecutor | None:
            factories = [factory for stage in stages if (factory := stage.build()) is not None]
            if len(factories) < len(stages):
                return None
            return workload.compile(*factories).rebind(adapter, device_inputs)

        candidates = [stages[0].with_build(partial(build, stages)) for stages in engines]
        reopen = partial(reopen_model, adapter.model)
        benchmark = _StreamBenchmark(workload)
        executor = sole_result(select_stream_engine(member, reference, candidates, benchmark, cache, reopen))
        executor.scales = workload.scales
        workload.run_model()  # the fallback needs its memory beside the engine's
        return executor


def select_stream_engine(
    member: Member,
    reference: _Result,
    candidates: Sequence[Candidate[_Result]],
    benchmark: Benchmark[_Result],
    cache: TuningCache | None,
    reopen: Callable[[], object],
) -> dict[int, Choice[_Result]]:
    """Return the first candidate that matches the reference and is faster, or else the reference.

    Args:
        benchmark: It has already recorded the reference's outputs.
        reopen: Calls `reopen_model` in the thread that will run the reference.
    """
    subject = f"member '{member.name}'"
    choices = autotune(
        subject, reference, candidates, benchmark, policy=Policy.FIRST, cache=cache, key="stream", reuse=False
    )
    if sole_result(choices) is reference:
        reopen()
    release_device_memory()
    return choices


def _find_pipelines(
    member: Member, model: Model, inputs: Sequence[TensorSpec]
) -> list[list[Candidate[CompilerFactory]]]:
    """Return each stream engine of a model, followed by the matching engine of its preprocessing step."""
    if any(spec.text for spec in inputs):
        return []
    model, _ = strip_input_selection(model)
    if not isinstance(model, Preprocessed):
        return [[engine] for engine in stream_candidates(member, model)]
    steps = stream_candidates(member.model_copy(update={"engines": None}), model.step)
    if not steps or not all(spec.fixed for spec in model.given):
        return []
    by_kind = {step.name.rpartition(".")[2]: step for step in steps}
    return [[x, by_kind.get(x.name.rpartition(".")[2], steps[-1])] for x in stream_candidates(member, model.model)]


def stream_candidates(member: Member, model: Model) -> list[Candidate[CompilerFactory]]:
    """Return the stream engines that apply to a model without pre- and postprocessing."""
    return find_candidates(member, bare := unwrap_engine(model), "stream", bare)


def reopen_model(model: Model) -> None:
    """Restore the original sessions of a model, in case a stream engine has replaced them."""
    set_standby(model, is_standby=False)
    model, _ = strip_input_selection(strip_postprocessing(model))
    model = unwrap_engine(model)
    if isinstance(model, Preprocessed):
        reopen_model(model.step)
        reopen_model(model.model)
        return
    reopen = read_attributes(model).reopen
    if reopen is not None:
        reopen()


class SyntheticWorkload:
    """Synthetic batches in private tables, with the outputs that the model itself returns for them."""

    def __init__(
        self,
        inputs: Sequence[TensorSpec],
        adapter: BatchAdapter,
        batch_size: int,
        device_inputs: DeviceInputs,
        tolerance: float,
    ) -> None:
        """Generate batches of up to `batch_size` rows, and run the adapter's model on them."""
        self.batch_size, self._tolerance, self._last_request = batch_size, tolerance, 0
        rows = IN_FLIGHT * batch_size
        tables, outputs = ([allocate_shared_table(spec, rows) for spec in specs] for specs in (inputs, adapter.specs))
        sums = adapter.sums
        if sums is not None:  # other cells may already be serving from the real tables
            sums = replace(sums, tables=[np.zeros((rows, *x.shape[1:]), x.dtype) for x in sums.tables])
        self.adapter = replace(adapter, inputs=tables, outputs=outputs, sums=sums, shared=None)
        self._outputs = self.adapter.written
        self._device_inputs = DeviceInputs(device_inputs.cuda, tables, is_mirrored=device_inputs.is_mirrored)
        for table, row in zip(tables, make_varied_batch(inputs, 1, 1, np.random.default_rng(0)), strict=True):
            table[...] = row
        with search_convolution_algorithms():
            self.run_model()
        probe = find_distinct_rows(adapter.model, inputs, 1, tolerance, batch_size)
        self._distinct = None if probe is None else probe.inputs
        self._expected: list[list[Array]] = []
        for batch in (batch for batches in self._fill_rounds() for batch in batches):
            self.adapter.compute(batch)
            self._expected.append([table[batch].copy() for table in self._outputs])
        self.scales = measure_scales(self._expected, tolerance)
        if probe is not None:  # the batches repeat distinct rows, which tend to be the extreme ones
            self.scales[: len(outputs)] = measure_scales([probe.tried_outputs], tolerance)

    def compile(self, *factories: CompilerFactory) -> BatchExecutor:
        """Return a stream executor for all batch sizes; see `create_stream_executor`."""
        return create_stream_executor(self.adapter, self._device_inputs, padded_sizes(self.batch_size), *factories)

    def verify(self, executor: BatchExecutor, tolerance: float | None = None) -> str | None:
        """Return how the executor's outputs differ from the model's, or None if they match."""
        tolerance = tolerance or self._tolerance
        bound, expected = executor.rebind(self.adapter, self._device_inputs), iter(self._expected)
        for turn, batches in enumerate(self._fill_rounds()):
            if turn == 1:  # an uncaptured run must not disturb the graphs
                self.run_model()
            for table in self._outputs:  # whatever the executor does not write must differ
                table[...] = np.nan if table.dtype.kind == "f" else np.zeros((), table.dtype)
            launches = [bound.begin(batch, self._next_requests(batch)) for batch in batches]
            for finish in [launch() for launch in launches]:
                finish()
            for batch in batches:
                actual = [table[batch] for table in self._outputs]
                if not are_outputs_close(next(expected), actual, tolerance, self.scales):
                    size = len(actual[0])
                    return f"outputs differ from the reference by more than {tolerance:g} at batch size {size}"
        return None if self._expected else UNVERIFIED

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

    def _fill_rounds(self) -> Iterator[list[Rows]]:
        """Fill the input tables for each round, and yield the round's batches, which are in flight together.

        Each padded size gets a round of full, adjacent batches, and one of scattered batches with the most padding.
        Neighbors in a batch differ, and so do the rows at one position of successive batches.
        """
        if self._distinct is None:
            return
        random, sizes, first = np.random.default_rng(0), padded_sizes(self.batch_size), 0
        for size, smaller in reversed(list(zip(sizes, [0, *sizes], strict=False))):
            adjacent: list[Rows] = [slice(i * size, (i + 1) * size) for i in range(IN_FLIGHT)]
            places = random.permutation(IN_FLIGHT * self.batch_size)[: IN_FLIGHT * (smaller + 1)]
            scattered: list[Rows] = list(places.reshape(IN_FLIGHT, -1))
            for batches, count in ((adjacent, size), (scattered, smaller + 1)):
                for batch in batches:
                    first += 1
                    for table, rows in zip(self.adapter.inputs, self._distinct, strict=True):
                        table[batch] = rows[(first + np.arange(count)) % len(rows)]
                yield batches

    def _next_requests(self, rows: Rows) -> RequestIds:
        self._last_request += 1
        return np.full(rows.stop - rows.start if isinstance(rows, slice) else len(rows), self._last_request)


class _StreamBenchmark(Benchmark[BatchExecutor]):
    """Times the reference in advance, because building a stream engine may replace the model's session."""

    def __init__(self, workload: SyntheticWorkload) -> None:
        self.sizes = (workload.batch_size,)
        self._workload = workload
        self._reference_seconds = workload.time(SyncExecutor(workload.adapter))

    def verify(self, result: BatchExecutor, tolerance: float | None) -> str | None:
        return self._workload.verify(result, tolerance)

    def time(self, best: BatchExecutor, challenger: BatchExecutor, size: int) -> Sequence[float]:
        return self._reference_seconds, self._workload.time(challenger)

    def reset(self) -> None:
        self._workload.drain()
