"""The engines that run a torch model on a CUDA stream, as CUDA graphs or eagerly.

These constraints follow from https://docs.pytorch.org/docs/stable/notes/cuda.html#cuda-graphs:

- The model must be warmed up on the stream that captures it.
- During a capture, no thread of the process may allocate device memory or synchronize.
- Graphs may share a memory pool if they never run concurrently and do not read each other's outputs.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from functools import partial

import torch

from ensemble_runtime.models.backends.base import Model, SumTerms
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.backends.torch.model import TorchModel
from ensemble_runtime.models.devices.cuda import Stream
from ensemble_runtime.models.engines.base import Engine
from ensemble_runtime.models.engines.cuda.executor import search_convolution_algorithms
from ensemble_runtime.models.engines.cuda.memory import DeviceRows
from ensemble_runtime.models.engines.cuda.streams import CompilerFactory

Run = Callable[[], None]

_WARM_UP_RUNS = 3


class TorchStreamEngine(Engine[Model, CompilerFactory]):
    """Launches the model's operators one by one on a stream."""

    priority = 20
    _graphs = False

    def applies(self, target: Model) -> bool:
        return isinstance(target, TorchModel)

    def build(self, target: Model) -> CompilerFactory:
        assert isinstance(target, TorchModel)
        return partial(TorchCompiler, target, graphs=self._graphs)


class TorchGraphEngine(TorchStreamEngine):
    """Captures a CUDA graph of the model for each batch size."""

    priority = 10
    _graphs = True


class TorchStream:
    """Runs torch operations on an external CUDA stream."""

    def __init__(self, stream: Stream) -> None:
        """Wrap a stream of torch's current device."""
        self._stream = torch.cuda.ExternalStream(stream.handle)
        self._pool = torch.cuda.graph_pool_handle()

    def tensor(self, rows: DeviceRows) -> torch.Tensor:
        """Return a tensor that shares the memory of a device buffer."""
        return torch.as_tensor(_CudaArray(rows), device="cuda")

    def eager(self, compute: Run) -> Run:
        """Return a function that runs `compute` eagerly on the stream."""

        def run() -> None:
            with torch.cuda.stream(self._stream):
                compute()

        return run

    def capture(self, compute: Run) -> Run:
        """Capture `compute` as a CUDA graph, and return a function that replays it.

        Raises:
            Exception: Any error that torch raises on a model that cannot be captured, such as one that synchronizes.
        """
        run = self.eager(compute)
        torch.cuda.synchronize()  # another stream may still be uploading the weights
        try:
            for _ in range(_WARM_UP_RUNS):
                run()
            _check_no_sync(run)
            graph = torch.cuda.CUDAGraph()
            gc.disable()  # freeing device memory would invalidate the capture
            with torch.cuda.graph(graph, pool=self._pool, stream=self._stream):
                compute()
        finally:
            gc.enable()
        return self.eager(graph.replay)


class TorchCompiler:
    """Compiles one torch model for several batch sizes, which share memory because they never run concurrently."""

    def __init__(self, model: TorchModel, stream: Stream, *, graphs: bool, terms: Sequence[SumTerms] = ()) -> None:
        """Compile for a stream, with extra outputs for the sums that `terms` define."""
        self._model, self._torch, self._terms = model, TorchStream(stream), terms
        self.replays_graphs = graphs
        self._build_run = self._torch.capture if graphs else self._torch.eager

    def compile(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]) -> list[Run]:
        input_tensors, output_tensors = map(self._torch.tensor, inputs), map(self._torch.tensor, outputs)
        compute = partial(self._compute, list(input_tensors), list(output_tensors))
        with search_convolution_algorithms():
            largest = self._build_run(partial(compute, sizes[-1]))  # first, so that smaller sizes reuse its memory
        return [*(self._build_run(partial(compute, size)) for size in sizes[:-1]), largest]

    def _compute(
        self, input_tensors: Sequence[torch.Tensor], output_tensors: Sequence[torch.Tensor], size: int
    ) -> None:
        with torch.inference_mode():
            results = self._model.forward_on_device([x[:size] for x in input_tensors])
            buffers = [buffer[:size] for buffer in output_tensors]
            for buffer, result in zip(buffers, results, strict=False):
                buffer.copy_(result.reshape(buffer.shape))
            for total, ((first, weight), *others) in zip(buffers[len(results) :], self._terms, strict=True):
                torch.mul(buffers[first], weight, out=total)
                for other, other_weight in others:
                    total.add_(buffers[other], alpha=other_weight)


def _check_no_sync(run: Run) -> None:
    """Raise if a run synchronizes. This precedes the capture, since older torch cannot recover from a failed one."""
    with suppress_warnings():
        torch.cuda.set_sync_debug_mode("error")
        try:
            run()
        finally:
            torch.cuda.set_sync_debug_mode("default")


class _CudaArray:
    """A device buffer with the CUDA array interface. torch keeps the object alive while a tensor uses it."""

    def __init__(self, rows: DeviceRows) -> None:
        self._rows = rows
        self.__cuda_array_interface__ = {
            "shape": rows.shape,
            "typestr": rows.dtype.str,
            "data": (rows.at(0), False),
            "version": 2,
        }
