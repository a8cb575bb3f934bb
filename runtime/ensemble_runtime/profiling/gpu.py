"""Profiles a member on a GPU with the executor that would serve it.

Uploads, computation and downloads are timed separately, because each overlaps with other batches.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.base import Rows
from ensemble_runtime.backends.checks import summarize_error, warm_up
from ensemble_runtime.config import IN_FLIGHT, Device, Member, TensorSpec
from ensemble_runtime.devices.cuda import CudaContext
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.engines.cuda.executor import FinishBatch
from ensemble_runtime.engines.cuda.fused import ConcurrentExecutor, GpuFusedModel
from ensemble_runtime.engines.cuda.memory import DeviceInputs
from ensemble_runtime.engines.cuda.selection import reopen_model, stream_candidates
from ensemble_runtime.engines.cuda.streams import StreamExecutor, StreamModel
from ensemble_runtime.engines.fusion.group import FusionGroup
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.members.fusion import fusion_candidates
from ensemble_runtime.members.loader import load_member

logger = logging.getLogger(__name__)

MeanTimer = Callable[[Callable[[], object]], float]
"""Calls a function repeatedly, and returns the mean seconds per call."""


class GpuProfiler:
    """Times a member on a GPU with synthetic inputs."""

    def __init__(self, member: Member, rows: SyntheticBatches) -> None:
        """Compile the model for a stream. If that fails, it is timed with blocking copies."""
        self._rows = rows
        self._executors: dict[int, StreamExecutor | None] = {}
        """The executor for each batch size, or None where blocking calls are faster."""
        self._stream_model = _build_stream_model(member, rows)

    def seconds(self, size: int, mean: MeanTimer) -> dict[str, float]:
        """Return ``{"seconds"}`` per batch, with ``{"uploadSeconds", "downloadSeconds"}`` if streams are faster."""
        if size in self._executors:
            executor = self._executors[size]
            return self._time_blocking(size, mean) if executor is None else self._time_streamed(executor, size, mean)
        blocking, executor = self._time_blocking(size, mean), self._create_executor(size)
        overlapped = self._time_streamed(executor, size, mean) if executor else blocking
        self._executors[size] = executor if max(overlapped.values()) < blocking["seconds"] else None
        return overlapped if self._executors[size] else blocking

    def _time_blocking(self, size: int, mean: MeanTimer) -> dict[str, float]:
        return {"seconds": mean(self._rows.batch(size))}

    def _time_streamed(self, executor: StreamExecutor, size: int, mean: MeanTimer) -> dict[str, float]:
        rows = self._rows.rows(size)
        up, down = executor.copy_functions(rows)
        compute_seconds = _time_compute(executor, rows, size, mean)
        return {"seconds": compute_seconds, "uploadSeconds": mean(up), "downloadSeconds": mean(down)}

    def _create_executor(self, size: int) -> StreamExecutor | None:
        if self._stream_model is None:
            return None
        try:
            return self._stream_model.create_executor([size])
        except Exception as error:  # usually out of memory
            logger.warning("batches of %d are profiled with synchronous copies: %s", size, summarize_error(error))
            return None


def _build_stream_model(member: Member, rows: SyntheticBatches) -> StreamModel | None:
    try:
        device_inputs = DeviceInputs(CudaContext(), rows.adapter.inputs)
    except EnsembleError as error:
        logger.warning("member '%s' is profiled with synchronous copies: %s", member.name, error)
        return None
    for candidate in stream_candidates(rows.adapter, device_inputs):
        try:
            if (model := candidate.build()) is not None:
                model.create_executor([1])
                return model
        except Exception as error:  # libraries raise many classes
            logger.info("member '%s': skipping engine '%s': %s", member.name, candidate.name, summarize_error(error))
    reopen_model(rows.adapter)
    return None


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
) -> Callable[[int], dict[str, float]]:
    """Fuse copies of a member, and return a function that reports their fused and concurrent times by batch size.

    Raises:
        ModelInvalidError: The copies cannot be fused, or fusing them is not faster.
    """
    members = [member.model_copy(update={"name": f"{member.name}-{i}"}) for i in range(copies)]
    models = [load_member(each, path, inputs, outputs, device) for each in members]
    for model in models:
        warm_up(member.name, model, inputs, outputs, max_batch_size)
    fused_model = GpuFusedModel(
        members, models, fusion_candidates(FusionGroup(members, models, [path] * copies, inputs, outputs, device))
    )
    rows = SyntheticBatches(member.name, fused_model, inputs, outputs * copies, max_batch_size)
    executor = fused_model.select_executor(
        inputs, rows.adapter, max_batch_size, DeviceInputs(CudaContext(), rows.adapter.inputs)
    )
    if isinstance(executor, ConcurrentExecutor):
        raise ModelInvalidError(f"copies of member '{member.name}' are not faster when fused")

    def costs(size: int) -> dict[str, float]:
        unfused, fused = fused_model.seconds[min(known for known in fused_model.seconds if known >= size)]
        return {"seconds": fused, "apartSeconds": unfused}

    return costs
