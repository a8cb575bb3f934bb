"""A replacement for `TorchStream` that computes on CPU, in the order of a stub CUDA stream."""

from __future__ import annotations

from collections.abc import Callable

import torch

from ensemble_runtime.config import Device, DeviceKind
from ensemble_runtime.models.devices.cuda import Stream
from ensemble_runtime.models.engines.cuda.memory import DeviceRows
from support.gpu.fake_gpu import AbsentGpu, Queued, at

CORE = Device(name="core", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=2**30, cores=(0,))


class DeferredTorchStream:
    """Runs torch operations on CPU when the stub stream reaches them."""

    fails_capture = False
    captures = 0

    def __init__(self, gpu: AbsentGpu, stream: Stream) -> None:
        self._gpu, self._stream = gpu, stream

    def tensor(self, rows: DeviceRows) -> torch.Tensor:
        found = at(rows.at(0), rows.shape[0] * rows.row_bytes).view(rows.dtype)
        return torch.from_numpy(found.reshape(rows.shape))

    def eager(self, compute: Callable[[], None]) -> Callable[[], None]:
        def on_one_core(_: object) -> None:
            torch.set_num_threads(1)  # otherwise each stream's thread starts its own spinning thread pool
            compute()

        def run() -> None:
            self._gpu.kept.append(Queued(on_one_core))
            assert self._gpu.stub.cuLaunchHostFunc(self._stream.handle, self._gpu.kept[-1], None) == 0

        return run

    def capture(self, compute: Callable[[], None]) -> Callable[[], None]:
        if DeferredTorchStream.fails_capture:
            raise RuntimeError("called a synchronizing CUDA operation")
        DeferredTorchStream.captures += 1
        return self.eager(compute)
