"""Torch members as programs on a GPU: CUDA graphs, or operators one by one where a model cannot be captured.

As https://docs.pytorch.org/docs/stable/notes/cuda.html#cuda-graphs has it:

- a model is run some times in the stream of its capture beforehand;
- meanwhile no thread of the process allocates memory of the device, or waits for it;
- graphs may share a pool of memory that never run at once and do not read each other's answers.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch

from ensemble_runtime.backends.torch.graph import suppress_warnings
from ensemble_runtime.backends.torch.model import TorchModel
from ensemble_runtime.devices.cuda import Stream
from ensemble_runtime.engines.cuda.memory import DeviceRows
from ensemble_runtime.engines.fusion.sums import SumTerms

Run = Callable[[], None]

_WARM_UP_RUNS = 3


class TorchStream:
    """What torch does in a stream of ours."""

    def __init__(self, stream: Stream) -> None:
        """Of the device that torch uses."""
        self._stream = torch.cuda.ExternalStream(stream.handle)
        self._pool = torch.cuda.graph_pool_handle()

    def tensor(self, rows: DeviceRows) -> torch.Tensor:
        """Rows as a tensor, in their place."""
        return torch.as_tensor(_CudaArray(rows), device="cuda")

    def repeated(self, compute: Run) -> Run:
        """What has the stream compute this anew, operator by operator."""

        def run() -> None:
            with torch.cuda.stream(self._stream):
                compute()

        return run

    def captured(self, compute: Run) -> Run:
        """The same as one graph.

        Raises:
            Exception: whatever torch raises on a model that cannot be captured, e.g. since it waits for the device.
        """
        run = self.repeated(compute)
        torch.cuda.synchronize()  # weights may still be on their way, in another stream
        try:
            for _ in range(_WARM_UP_RUNS):
                run()
            _check_no_sync(run)
            graph = torch.cuda.CUDAGraph()
            gc.disable()  # memory of the device that is given back meanwhile ends the capture
            with torch.cuda.graph(graph, pool=self._pool, stream=self._stream):
                compute()
        finally:
            gc.enable()
        return self.repeated(graph.replay)


class TorchCompiler:
    """Programs of one model, which share memory: they never run at once."""

    def __init__(self, model: TorchModel, stream: Stream, *, graphs: bool, terms: Sequence[SumTerms] = ()) -> None:
        """Compute in a stream, as graphs or operator by operator, also the sums that `terms` make of its outputs."""
        self._model, self._torch, self._terms = model, TorchStream(stream), terms
        self._made = self._torch.captured if graphs else self._torch.repeated

    def runs(self, inputs: Sequence[DeviceRows], outputs: Sequence[DeviceRows], sizes: Sequence[int]) -> list[Run]:
        """See `Compiler.runs`."""
        given, answered = map(self._torch.tensor, inputs), map(self._torch.tensor, outputs)
        compute = partial(self._compute, list(given), list(answered))
        with _cudnn_benchmark():
            largest = self._made(partial(compute, sizes[-1]))  # first: the others find room in its memory
        return [*(self._made(partial(compute, size)) for size in sizes[:-1]), largest]

    def _compute(self, given: Sequence[torch.Tensor], answered: Sequence[torch.Tensor], size: int) -> None:
        with torch.inference_mode():
            answers = self._model.answers_there([x[:size] for x in given])
            places = [place[:size] for place in answered]
            for place, answer in zip(places, answers, strict=False):
                place.copy_(answer.reshape(place.shape))
            for total, ((first, share), *others) in zip(places[len(answers) :], self._terms, strict=True):
                torch.mul(places[first], share, out=total)
                for other, its_share in others:
                    total.add_(places[other], alpha=its_share)


@contextmanager
def _cudnn_benchmark() -> Iterator[None]:
    """Have cuDNN try its algorithms on the shapes of convolutions that it meets.

    Each thread does so anew for each size of a batch, and the member is not ready meanwhile: full ones are worth it.
    """
    before, torch.backends.cudnn.benchmark = torch.backends.cudnn.benchmark, True
    try:
        yield
    finally:
        torch.backends.cudnn.benchmark = before


def _check_no_sync(run: Run) -> None:
    """Older releases of torch do not recover from a capture that fails, so what can be known is found out before."""
    with suppress_warnings():
        torch.cuda.set_sync_debug_mode("error")
        try:
            run()
        finally:
            torch.cuda.set_sync_debug_mode("default")


class _CudaArray:
    """Rows for torch, which keeps the object as long as a tensor reads them."""

    def __init__(self, rows: DeviceRows) -> None:
        self._rows = rows
        self.__cuda_array_interface__ = {
            "shape": rows.shape,
            "typestr": rows.dtype.str,
            "data": (rows.at(0), False),
            "version": 2,
        }
