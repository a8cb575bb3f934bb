"""Profiles a member on a GPU with the executor that would serve it.

Uploads, computation and downloads are timed separately, because each overlaps with other batches.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.profiling.batches import Sample, VariedBatches
from ensemble_runtime.config import IN_FLIGHT, Device, Member, TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Model, Rows
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.devices.cuda import CudaContext, DeviceBuffer
from ensemble_runtime.models.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.models.engines.cuda.executor import FinishBatch, release_device_memory
from ensemble_runtime.models.engines.cuda.fused import ConcurrentExecutor, GpuFusedModel
from ensemble_runtime.models.engines.cuda.memory import DeviceInputs
from ensemble_runtime.models.engines.cuda.selection import reopen_model, select_executor
from ensemble_runtime.models.engines.cuda.streams import StreamExecutor
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.engines.guard import list_padded_models
from ensemble_runtime.models.engines.tuning_cache import MemoryStore, TuningCache
from ensemble_runtime.models.members.fusion import fusion_candidates
from ensemble_runtime.models.members.gpu_graphs import SPARE_BYTES_KEY, compile_blocking
from ensemble_runtime.models.members.loader import load_member

_SAMPLES_PER_BUILD = 3

MeanTimer = Callable[[Callable[[], object]], float]
"""Calls a function repeatedly, and returns the mean seconds per call."""


class GpuProfiler:
    """Times a member on a GPU with synthetic inputs, and leaves the memory allocated that a cell would hold."""

    def __init__(
        self,
        member: Member,
        model: Model,
        inputs: tuple[TensorSpec, ...],
        outputs: tuple[TensorSpec, ...],
        cache: TuningCache | None = None,
        rows: Sample = (),
    ) -> None:
        self._member, self._model, self._inputs, self._outputs = member, model, inputs, outputs
        self._cache, self._rows = cache or TuningCache(MemoryStore()), rows
        self._samples: dict[int, list[dict[str, float]]] = {}
        self._held: object = None
        """The engine of the last batch size, with its buffers."""

    def seconds(self, size: int, mean: MeanTimer) -> dict[str, float]:
        """Return ``{"seconds"}`` per batch, with ``{"uploadSeconds", "downloadSeconds"}`` if copies overlap."""
        if not self._samples.get(size):  # building is slow, and the device holds the engine of one size at a time
            sample = self._build(size, mean)
            self._samples[size] = [sample() for _ in range(_SAMPLES_PER_BUILD)]
        return self._samples[size].pop()

    def _build(self, size: int, mean: MeanTimer) -> Callable[[], dict[str, float]]:
        """Select the engine as a cell of this batch size does, and return a function that takes one sample."""
        member, inputs, outputs = self._member, self._inputs, self._outputs
        if self._held is not None:
            self._held = None
            reopen_model(self._model)
            release_device_memory()
        for padded in list_padded_models(self._model):
            padded.forget_sizes()  # a cell of this size has run no larger batch
        overlaps = all(spec.fixed for spec in (*inputs, *outputs))
        model = compile_blocking(member, self._model, inputs, size, self._cache, overlaps=overlaps)
        # As many rows as the verification in a cell has on the device.
        batches = SyntheticBatches(member.name, model, inputs, outputs, IN_FLIGHT * size)
        executor = None
        if overlaps:
            adapter = batches.adapter
            device_inputs = DeviceInputs(CudaContext(), adapter.inputs)
            executor = select_executor(member, inputs, adapter, size, device_inputs, self._cache)
        # A cell captures further shapes while it serves, so the profile holds the rest of their budget.
        spare_bytes = int(self._cache[SPARE_BYTES_KEY] or 0)
        self._held = model, executor, DeviceBuffer(CudaContext(), spare_bytes) if spare_bytes else None
        if not isinstance(executor, StreamExecutor):
            varied = VariedBatches(member.name, model, inputs, outputs, size, self._rows)
            return lambda: {"seconds": mean(varied.batch(size))}
        rows = batches.rows(size)
        upload, download = executor.copy_functions(rows)
        return lambda: {
            "seconds": _time_compute(executor, rows, size, mean),
            "uploadSeconds": mean(upload),
            "downloadSeconds": mean(download),
        }


def _time_compute(executor: StreamExecutor, rows: Rows, size: int, mean: MeanTimer) -> float:
    """Return the seconds per batch with several in flight, for rows that are already on the device."""
    in_flight: deque[FinishBatch] = deque()
    requests = np.zeros(size, np.int64)

    def compute() -> None:
        in_flight.append(executor.begin(rows, requests)())
        if len(in_flight) == IN_FLIGHT:
            in_flight.popleft()()

    executor.begin(rows, requests)()()  # uploads the rows
    result = mean(compute)
    for finish in in_flight:
        finish()
    return result


def measure_fused_on_gpu(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    max_batch_size: int,
    copies: int,
    cache: TuningCache | None = None,
) -> Callable[[int], dict[str, float]]:
    """Fuse copies of a member, and return a function that reports their fused and concurrent times by batch size.

    Raises:
        ModelInvalidError: The copies cannot be fused, or fusing them is not faster.
    """
    members = [member.model_copy(update={"name": f"{member.name}-{i}"}) for i in range(copies)]
    models = [load_member(each, path, inputs, outputs, device, cache=cache) for each in members]
    for model in models:
        warm_up(member.name, model, inputs, outputs, max_batch_size)
    fused_model = GpuFusedModel(
        members, models, fusion_candidates(FusionGroup(members, models, [path] * copies, inputs, outputs, device))
    )
    rows = SyntheticBatches(member.name, fused_model, inputs, outputs * copies, max_batch_size)
    executor = fused_model.select_executor(
        inputs, rows.adapter, max_batch_size, DeviceInputs(CudaContext(), rows.adapter.inputs), cache
    )
    if isinstance(executor, ConcurrentExecutor):
        raise ModelInvalidError(f"copies of member '{member.name}' are not faster when fused")

    def costs(size: int) -> dict[str, float]:
        unfused, fused = fused_model.seconds[min(known for known in fused_model.seconds if known >= size)]
        return {"seconds": fused, "apartSeconds": unfused}

    return costs
