"""Runs stream engines one batch at a time, for members whose rows cannot be uploaded from the arena's tables.

Those are members with a tokenizer, members whose images vary in size, and members that have a process of their own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from ensemble_runtime.backends.base import Array, Model
from ensemble_runtime.backends.checks import random_rows
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.devices.cuda import CudaContext, MemoryCopy, Stream
from ensemble_runtime.engines.cuda.memory import DeviceRows
from ensemble_runtime.engines.cuda.streams import CompilerFactory, Preprocessed, StreamProgram, allocate_rows


class BlockingStreamModel:
    """A model that is compiled for a few input shapes. Use it in one thread only."""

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
        examples = {length: [random_rows(spec, 1, length, random) for spec in inputs] for length in sizes}
        results = {length: [x.copy() for x in model.predict(example)] for length, example in examples.items()}
        compiler = factory(self.stream)
        self.programs: dict[tuple[tuple[int, ...], ...], StreamProgram] = {}
        for length in sorted(sizes, key=lambda length: -length * sizes[length][-1]):  # smaller ones reuse its memory
            rows, outputs = (
                allocate_rows(self._cuda, self.stream, each[length], sizes[length][-1]) for each in (examples, results)
            )
            for buffer, example in zip(rows, examples[length], strict=True):  # zeros may be invalid tokens
                self.upload(buffer, np.repeat(example, sizes[length][-1], axis=0))
            runs = compiler.compile(rows, outputs, sizes[length])
            self.programs[_row_shapes(examples[length])] = StreamProgram(
                self.stream, rows, outputs, sizes[length], runs
            )

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        program = self.programs.get(_row_shapes(inputs))
        if program is None or len(inputs[0]) > program.sizes[-1]:
            return self._model.predict(inputs)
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
        self._taken, self._passed, self._model = chain.taken, chain.passed, model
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
        self._run_step([inputs[index] for index in self._taken], buffers[:prepared])
        return self._model.run(self._program, len(inputs[0]))


def _row_shapes(inputs: Sequence[Array]) -> tuple[tuple[int, ...], ...]:
    return tuple(x.shape[1:] for x in inputs)
