"""Runs batches on CUDA streams, so that the upload, computation and download of different batches overlap.

A batch is padded to one of a few precompiled sizes with copies of its own rows, so no other request can affect it. A
preprocessing graph runs on the same stream as its model, and postprocessing runs on the host after the download.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.checks.comparators import Scale
from ensemble_runtime.config import IN_FLIGHT, TensorSpec
from ensemble_runtime.models.backends.base import Array, Model, Rows
from ensemble_runtime.models.backends.checks import make_batch
from ensemble_runtime.models.backends.wrappers import postprocessing_steps, strip_postprocessing
from ensemble_runtime.models.devices.cuda import CudaContext, Event, MemoryCopy, Stream
from ensemble_runtime.models.engines.batch_adapter import BatchAdapter, allocate_shared_table
from ensemble_runtime.models.engines.cuda.executor import FinishBatch, LaunchBatch
from ensemble_runtime.models.engines.cuda.memory import (
    DeviceInputs,
    DeviceRows,
    PinnedRows,
    RequestIds,
    contiguous_ranges,
)
from ensemble_runtime.models.engines.guard import list_sticky_sizes, set_standby
from ensemble_runtime.models.engines.sticky_size import StickyBatchSize

_MIN_COPY_BYTES = 2**14
"""If runs of adjacent rows average fewer bytes than this, they are gathered on the host and uploaded in one copy."""


@dataclass(frozen=True, slots=True)
class StreamProgram:
    """A compiled model whose inputs and outputs are at fixed device addresses."""

    stream: Stream
    inputs: Sequence[DeviceRows]
    outputs: Sequence[DeviceRows]
    sizes: Sequence[int]
    runs: Sequence[Callable[[], None]]
    """For each size, a function that enqueues a batch of that size on the stream."""
    sticky_sizes: Sequence[StickyBatchSize] = ()
    """Those of the models whose plans the runs use. They may select a larger size than a batch needs."""

    def enqueue(self, count: int) -> None:
        """Pad the first `count` rows of the inputs to a compiled size, and enqueue their computation."""
        needed = self.sizes[bisect_left(self.sizes, count)]
        selected = max((sticky_size.select(needed) for sticky_size in self.sticky_sizes), default=needed)
        index = bisect_left(self.sizes, min(selected, self.sizes[-1]))
        for first in range(count, self.sizes[index], count):
            for rows in self.inputs:
                size = min(count, self.sizes[index] - first) * rows.row_bytes
                self.stream.copy_on_device(rows.at(first), rows.at(0), size)
        self.runs[index]()


class StreamCompiler(Protocol):
    """Compiles a model to run on a stream, between fixed device buffers."""

    replays_graphs: bool
    """Whether the runs are CUDA graphs, which keep their plans whatever the model runs in between."""

    def compile(
        self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]
    ) -> list[Callable[[], None]]:
        """Return a function for each size that enqueues a batch. The buffers for sums follow the model's outputs.

        Raises:
            Exception: Any error that the library raises on a model that cannot run this way.
        """


CompilerFactory = Callable[..., StreamCompiler]
"""The result of a stream engine. It takes a `Stream`, and as `terms` the weighted sums to add as outputs."""


@runtime_checkable
class Preprocessed(Protocol):
    """A model with a preprocessing step; see `members.preprocess.PreprocessedModel`."""

    step: Model
    model: Model
    given: tuple[TensorSpec, ...]
    taken: Sequence[int]
    passed: Sequence[int]

    def select_step_inputs(self, inputs: Sequence[Array]) -> list[Array]:
        """Return what the step needs of the manifest's inputs."""


@runtime_checkable
class InputSelection(Protocol):
    """A model that takes only some of the manifest's inputs; see `members.preprocess.ColumnsModel`."""

    model: Model
    whole_inputs: Sequence[int] | None


def strip_input_selection(model: Model) -> tuple[Model, Sequence[int] | None]:
    """Return the model behind a selection of whole inputs, and their indices. Any other model is returned with None."""
    if isinstance(model, InputSelection) and model.whole_inputs is not None:
        return model.model, model.whole_inputs
    return model, None


def allocate_rows(cuda: CudaContext, stream: Stream, tables: Sequence[Array], count: int) -> list[DeviceRows]:
    """Return zeroed device buffers of `count` rows, with the dtypes and row shapes of the tables."""
    buffers = [DeviceRows(cuda, table, count) for table in tables]
    for rows in buffers:
        stream.clear(rows.at(0), count * rows.row_bytes)
    stream.synchronize()
    return buffers


def padded_sizes(max_batch_size: int) -> list[int]:
    """Return the sizes that batches are padded to: the powers of two, and the maximum."""
    return [*(1 << i for i in range((max_batch_size - 1).bit_length())), max_batch_size]


class _BatchBuffers:
    """The buffers and events of one batch in flight."""

    def __init__(self, device_inputs: DeviceInputs, program: StreamProgram, selected: Sequence[int]) -> None:
        cuda = device_inputs.cuda
        inputs = [device_inputs.tables[index] for index in selected]
        max_batch_size, outputs = program.sizes[-1], [np.empty((1, *x.shape[1:]), x.dtype) for x in program.outputs]
        gathered = max_batch_size if sum(x.nbytes // len(x) for x in inputs) < _MIN_COPY_BYTES else 0
        self.gathered = [PinnedRows(cuda, x, gathered) for x in inputs]
        self.inputs = [DeviceRows(cuda, x, max_batch_size) for x in inputs if not device_inputs.is_mirrored]
        self.outputs = [DeviceRows(cuda, x, max_batch_size) for x in outputs]
        self.host_outputs = [PinnedRows(cuda, x, max_batch_size) for x in outputs]
        self.uploaded, self.computed, self.downloaded = Event(cuda), Event(cuda), Event(cuda, blocking=True)


@dataclass(frozen=True, slots=True)
class _Batch:
    """A batch in flight."""

    buffers: _BatchBuffers
    rows: Rows
    count: int
    download: slice
    """The outputs to download: all of them, or only the sums that follow the model's outputs."""


class StreamExecutor:
    """An executor that runs a `StreamProgram` with several batches in flight."""

    def __init__(
        self, device_inputs: DeviceInputs, program: StreamProgram, adapter: BatchAdapter, selected: Sequence[int]
    ) -> None:
        """Allocate buffers for the maximum number of batches in flight.

        Args:
            device_inputs: The mirror of the adapter's inputs.
            adapter: The member's tables; `rebind` replaces them.
            selected: The index of the input table of each of the program's inputs.

        Raises:
            OutOfMemoryError: The device has too little free memory.
        """
        self._device_inputs, self._program, self._adapter = device_inputs, program, adapter
        self._selected = selected
        self.scales: Sequence[Scale] = ()
        self._download_stream = Stream(device_inputs.cuda)
        self._free: SimpleQueue[_BatchBuffers] = SimpleQueue()
        for _ in range(IN_FLIGHT):
            self._free.put(_BatchBuffers(device_inputs, program, selected))
        self._postprocessing = postprocessing_steps(adapter.model)
        self._output_count = len(program.outputs if self._postprocessing else adapter.outputs)
        """The number of model outputs. The sums follow them."""
        self._row_bytes = sum(x.row_bytes for x in program.inputs)
        device_inputs.allocate()

    def rebind(self, adapter: BatchAdapter, device_inputs: DeviceInputs) -> StreamExecutor:
        executor = copy(self)
        device_inputs.allocate()
        executor._adapter, executor._device_inputs = adapter, device_inputs
        return executor

    def begin(self, rows: Rows, requests: RequestIds, *, individually: bool = True) -> LaunchBatch:
        buffers, count, ranges = self._free.get(), len(requests), contiguous_ranges(rows)
        needs_all = individually or self._adapter.sums is None or self._postprocessing
        batch = _Batch(buffers, rows, count, slice(None if needs_all else self._output_count, None))
        if self._should_gather(ranges, count):
            return partial(self._launch, batch, partial(self._gather, buffers, rows, count))
        try:
            self._upload(buffers, rows, ranges, requests)
            buffers.uploaded.record(self._device_inputs.stream)  # also covers rows that other members uploaded
        except BaseException:
            self._free.put(buffers)
            raise
        return partial(self._launch, batch, partial(self._copy_uploaded, buffers, ranges))

    def copy_functions(self, rows: Rows) -> tuple[Callable[[], None], Callable[[], None]]:
        """Return two functions for profiling, which upload a batch and download its outputs, and wait for the copy."""
        ranges, requests = contiguous_ranges(rows), itertools.count(1)
        count = sum(number for _, number in ranges)
        buffers = self._free.get()
        self._free.put(buffers)

        def upload() -> None:
            if not self._should_gather(ranges, count):  # gathered rows are uploaded on the compute stream
                self._upload(buffers, rows, ranges, np.full(count, next(requests)))
                self._device_inputs.stream.synchronize()

        def download() -> None:
            self._download(buffers, count, slice(self._output_count))
            self._download_stream.synchronize()

        return upload, download

    def _upload(
        self, buffers: _BatchBuffers, rows: Rows, ranges: Sequence[tuple[int, int]], requests: RequestIds
    ) -> None:
        if buffers.inputs:
            self._device_inputs.upload_ranges(ranges, self._selected, buffers.inputs)
        else:
            self._device_inputs.upload_missing(rows, requests)

    def _should_gather(self, ranges: Sequence[tuple[int, int]], count: int) -> bool:
        return count * self._row_bytes < _MIN_COPY_BYTES * len(ranges)

    def _launch(self, batch: _Batch, read: Callable[[], None]) -> FinishBatch:
        program, stream, download, buffers = self._program, self._program.stream, self._download_stream, batch.buffers
        try:
            self._device_inputs.cuda.make_current()
            read()
            program.enqueue(batch.count)
            for buffer, source in zip(buffers.outputs, program.outputs, strict=True):
                stream.copy_on_device(buffer.at(0), source.at(0), batch.count * source.row_bytes)
            buffers.computed.record(stream)
            download.wait_event(buffers.computed)
            self._download(buffers, batch.count, batch.download)
            buffers.downloaded.record(download)
        except BaseException:
            self._free.put(buffers)
            raise
        return partial(self._finish, batch)

    def _download(self, buffers: _BatchBuffers, count: int, which: slice) -> None:
        for buffer, host_outputs in zip(buffers.outputs[which], buffers.host_outputs[which], strict=True):
            self._download_stream.download(
                MemoryCopy(buffer.at(0), host_outputs.rows.ctypes.data, count * buffer.row_bytes)
            )

    def _finish(self, batch: _Batch) -> NDArray[np.bool_] | None:
        buffers, adapter = batch.buffers, self._adapter
        try:
            self._device_inputs.cuda.make_current()
            buffers.downloaded.wait()
            host_outputs = [host_outputs.rows[: batch.count] for host_outputs in buffers.host_outputs]
            if self._postprocessing:
                for step in self._postprocessing:
                    host_outputs = step.postprocess(host_outputs)
                return adapter.put(batch.rows, host_outputs, batch.count)
            if adapter.sums is not None:
                is_finite, only_sums = (
                    adapter.sums.put(batch.rows, host_outputs[self._output_count :]),
                    batch.download.start is not None,
                )
                if only_sums and is_finite:
                    return None
                if only_sums:  # the individual outputs identify the member at fault
                    self._download(buffers, batch.count, slice(self._output_count))
                    buffers.downloaded.record(self._download_stream)
                    buffers.downloaded.wait()
            return adapter.write_outputs(batch.rows, host_outputs[: self._output_count])
        finally:
            self._free.put(buffers)

    def _copy_uploaded(self, buffers: _BatchBuffers, ranges: Sequence[tuple[int, int]]) -> None:
        """Enqueue copies of the uploaded rows to the program's inputs, after the pending uploads."""
        self._program.stream.wait_event(buffers.uploaded)
        if buffers.inputs:
            ranges = [(0, sum(count for _, count in ranges))]
        sources = buffers.inputs or [self._device_inputs.mirrors[index] for index in self._selected]
        for source, buffer in zip(sources, self._program.inputs, strict=True):
            filled = 0
            for first, count in ranges:
                self._program.stream.copy_on_device(buffer.at(filled), source.at(first), count * buffer.row_bytes)
                filled += count

    def _gather(self, buffers: _BatchBuffers, rows: Rows, count: int) -> None:
        """Gather rows on the host, and enqueue their upload to the program's inputs."""
        for index, gathered, buffer in zip(self._selected, buffers.gathered, self._program.inputs, strict=True):
            gathered.rows[:count] = self._device_inputs.tables[index][rows]
            self._program.stream.upload(MemoryCopy(buffer.at(0), gathered.rows.ctypes.data, count * buffer.row_bytes))


def create_stream_executor(
    adapter: BatchAdapter,
    device_inputs: DeviceInputs,
    sizes: Sequence[int],
    create_compiler: CompilerFactory,
    create_step_compiler: CompilerFactory | None = None,
) -> StreamExecutor:
    """Compile the adapter's model on a new stream.

    Args:
        adapter: The model and its tables. The first input row must be valid.
        device_inputs: The mirror of the adapter's inputs.
        sizes: The ascending sizes that batches are padded to.
        create_compiler: Compiles the model without its pre- and postprocessing.
        create_step_compiler: Compiles the preprocessing step, if there is one.
    """
    cuda, model = device_inputs.cuda, strip_postprocessing(adapter.model)
    is_bare = model is adapter.model
    tables = adapter.written if is_bare else model.predict([table[:1] for table in adapter.inputs])
    model, selected = strip_input_selection(model)
    selected = selected or range(len(adapter.inputs))
    stream = Stream(cuda)
    inputs = allocate_rows(cuda, stream, [adapter.inputs[index] for index in selected], sizes[-1])
    outputs = allocate_rows(cuda, stream, tables, sizes[-1])
    stages, model_inputs = [], inputs
    if create_step_compiler is not None:
        assert isinstance(model, Preprocessed)
        specs = model.given[: len(model.given) - len(model.passed)]
        prepared = allocate_rows(cuda, stream, [allocate_shared_table(spec, 1) for spec in specs], sizes[-1])
        stages.append(create_step_compiler(stream).compile([inputs[i] for i in model.taken], prepared, sizes))
        model_inputs = [*prepared, *(inputs[i] for i in model.passed)]
    terms = adapter.sums.terms if adapter.sums and is_bare else ()
    compiler = create_compiler(stream, terms=terms)
    stages.append(compiler.compile(model_inputs, outputs, sizes))
    runs = [partial(_run_stages, each, model_inputs) for each in zip(*stages, strict=True)]
    program = StreamProgram(stream, inputs, outputs, sizes, runs, _share_sticky_sizes(model, compiler))
    return StreamExecutor(device_inputs, program, adapter, selected)


def _share_sticky_sizes(model: Model, compiler: StreamCompiler) -> list[StickyBatchSize]:
    """Return the sticky sizes that a program must follow, because it runs with its model's own plans."""
    set_standby(model, is_standby=compiler.replays_graphs)
    return [] if compiler.replays_graphs else list_sticky_sizes(model)


def _run_stages(stages: Sequence[Callable[[], None]], _: Sequence[DeviceRows]) -> None:
    """Enqueue the stages of one batch. The second argument keeps the buffers between them alive."""
    for stage in stages:
        stage()


class BlockingStreamModel:
    """A model that is compiled for a few input shapes. Use it in one thread only.

    It runs one batch at a time, for members whose rows cannot be uploaded from the arena's tables: those with a
    tokenizer, with images that vary in size, or with a process of their own.
    """

    def __init__(
        self, model: Model, inputs: Sequence[TensorSpec], sizes: Mapping[int, Sequence[int]], factory: CompilerFactory
    ) -> None:
        """Compile a model.

        Args:
            model: Computes batches of all other shapes.
            sizes: The ascending batch sizes for each length of the variable dimensions.
            factory: The result of the model's stream engine.
        """
        self._model, self._cuda = model, CudaContext()
        self.stream = Stream(self._cuda)
        random = np.random.default_rng(0)
        examples = {length: make_batch(inputs, 1, length, random) for length in sizes}
        results = {length: [x.copy() for x in model.predict(example)] for length, example in examples.items()}
        self._compiler = factory(self.stream)
        self._sticky_sizes = _share_sticky_sizes(model, self._compiler)
        self.programs: dict[tuple[tuple[int, ...], ...], StreamProgram] = {}
        for length in sorted(sizes, key=lambda length: -length * sizes[length][-1]):  # smaller ones reuse its memory
            program = self.compile_program(examples[length], results[length], sizes[length])
            self.programs[_row_shapes(examples[length])] = program

    def compile_program(self, inputs: Sequence[Array], outputs: Sequence[Array], sizes: Sequence[int]) -> StreamProgram:
        """Compile the model for some ascending batch sizes, with rows like those of an example and its outputs."""
        input_buffers = allocate_rows(self._cuda, self.stream, inputs, sizes[-1])
        output_buffers = allocate_rows(self._cuda, self.stream, outputs, sizes[-1])
        for buffer, example in zip(input_buffers, inputs, strict=True):  # zeros may be invalid tokens
            self.upload(buffer, np.repeat(example[:1], sizes[-1], axis=0))
        runs = self._compiler.compile(input_buffers, output_buffers, sizes)
        return StreamProgram(self.stream, input_buffers, output_buffers, sizes, runs, self._sticky_sizes)

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        program = self.programs.get(_row_shapes(inputs))
        if program is None or len(inputs[0]) > program.sizes[-1]:
            return self._model.predict(inputs)
        return self.run_from_host(program, inputs)

    def run_from_host(self, program: StreamProgram, inputs: Sequence[Array]) -> list[Array]:
        """Upload a batch that fits a program, and return its outputs."""
        for buffer, values in zip(program.inputs, inputs, strict=True):
            self.upload(buffer, values)
        return self.run(program, len(inputs[0]))

    def upload(self, buffer: DeviceRows, values: Array) -> None:
        """Copy rows to the start of a buffer, and wait until the host array is not needed any more."""
        values = np.ascontiguousarray(values, buffer.dtype)
        self.stream.upload(MemoryCopy(buffer.at(0), values.ctypes.data, values.nbytes))
        self.stream.synchronize()

    def run(self, program: StreamProgram, count: int) -> list[Array]:
        """Compute the first `count` rows of a program's inputs, and return their outputs."""
        program.enqueue(count)
        outputs = [np.empty((count, *buffer.shape[1:]), buffer.dtype) for buffer in program.outputs]
        try:
            for buffer, output in zip(program.outputs, outputs, strict=True):
                self.stream.download(MemoryCopy(buffer.at(0), output.ctypes.data, output.nbytes))
        finally:
            self.stream.synchronize()
        return outputs


class DevicePreprocessedModel:
    """A preprocessing graph for inputs of any shape, whose outputs stay on the device for the compiled model."""

    def __init__(self, chain: Preprocessed, model: BlockingStreamModel, step_factory: CompilerFactory) -> None:
        """Chain the step of `chain` with its compiled model, whose inputs have fixed shapes."""
        self._select_step_inputs = chain.select_step_inputs
        self._passed = chain.passed
        self._model = model
        (self._program,) = model.programs.values()
        # Only compilers of formats that can preprocess have this method.
        self._run_step: Callable[..., None] = getattr(step_factory(model.stream), "run_from_host")  # noqa: B009

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        buffers, limit = self._program.inputs, self._program.sizes[-1]
        if len(inputs[0]) > limit:
            parts = [self.predict([x[i : i + limit] for x in inputs]) for i in range(0, len(inputs[0]), limit)]
            return [np.concatenate(outputs) for outputs in zip(*parts, strict=True)]
        prepared = len(buffers) - len(self._passed)
        for buffer, index in zip(buffers[prepared:], self._passed, strict=True):
            self._model.upload(buffer, inputs[index])
        self._run_step(self._select_step_inputs(inputs), buffers[:prepared])
        return self._model.run(self._program, len(inputs[0]))


def _row_shapes(inputs: Sequence[Array]) -> tuple[tuple[int, ...], ...]:
    return tuple(x.shape[1:] for x in inputs)
