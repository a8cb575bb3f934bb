"""What a batch takes of a GPU, by the way that it takes in serving.

Copies and computing are measured apart, since each of them takes place beside those of other batches.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from pathlib import Path

import numpy as np

from ensemble_runtime.backends.checks import summarize_error, warm_up
from ensemble_runtime.config import IN_FLIGHT, Device, Member, TensorSpec
from ensemble_runtime.devices.cuda import CudaContext
from ensemble_runtime.engines.batch_adapter import Rows, SyntheticBatches
from ensemble_runtime.engines.cuda.executor import FinishBatch
from ensemble_runtime.engines.cuda.fused import ConcurrentExecutor, GpuFusedModel
from ensemble_runtime.engines.cuda.memory import DeviceInputs
from ensemble_runtime.engines.cuda.selection import StreamModel, compilable, reopen_model
from ensemble_runtime.engines.cuda.streams import StreamExecutor
from ensemble_runtime.engines.fusion.group import FusionGroup
from ensemble_runtime.errors import EnsembleError, ModelInvalidError
from ensemble_runtime.members.fusion import in_one_call
from ensemble_runtime.members.loader import load_member

logger = logging.getLogger(__name__)

MeanTimer = Callable[[Callable[[], object]], float]
"""Mean seconds of what is called again and again."""


class GpuProfiler:
    """A member on a GPU with made-up rows."""

    def __init__(self, member: Member, rows: SyntheticBatches) -> None:
        """Compile it, if that can be; otherwise it is measured by itself."""
        self._rows = rows
        self._ways: dict[int, StreamExecutor | None] = {}
        """By batch size; None: it is quicker by itself."""
        self._compiled = _build_stream_model(member, rows)

    def seconds(self, size: int, mean: MeanTimer) -> dict[str, float]:
        """Of a batch: ``{"seconds"}``, and ``{"uploadSeconds", "downloadSeconds"}`` where it is quicker so."""
        if size in self._ways:
            way = self._ways[size]
            return self._alone(size, mean) if way is None else self._apart(way, size, mean)
        alone, way = self._alone(size, mean), self._way(size)
        apart = self._apart(way, size, mean) if way else alone
        self._ways[size] = way if max(apart.values()) < alone["seconds"] else None
        return apart if self._ways[size] else alone

    def _alone(self, size: int, mean: MeanTimer) -> dict[str, float]:
        return {"seconds": mean(self._rows.batch(size))}

    def _apart(self, way: StreamExecutor, size: int, mean: MeanTimer) -> dict[str, float]:
        rows = self._rows.rows(size)
        up, down = way.copies(rows)
        computing = _time_compute(way, rows, size, mean)
        return {"seconds": computing, "uploadSeconds": mean(up), "downloadSeconds": mean(down)}

    def _way(self, size: int) -> StreamExecutor | None:
        if self._compiled is None:
            return None
        try:
            return self._compiled.way([size])
        except Exception as error:  # lack of memory, above all
            logger.warning("batches of %d are measured with copies that block: %s", size, summarize_error(error))
            return None


def _build_stream_model(member: Member, rows: SyntheticBatches) -> StreamModel | None:
    if not compilable(member, rows.adapter):
        return None
    try:
        uploads = DeviceInputs(CudaContext(), rows.adapter.inputs)
    except EnsembleError as error:
        logger.warning("member '%s' is measured with copies that block: %s", member.name, error)
        return None
    for graphs in (True, False):
        try:
            found = StreamModel(member, rows.adapter, uploads, graphs=graphs)
            found.way([1])
            return found
        except Exception as error:  # whatever the libraries raise
            logger.info("member '%s', CUDA graphs %s: %s", member.name, graphs, summarize_error(error))
    reopen_model(rows.adapter)
    return None


def _time_compute(way: StreamExecutor, rows: Rows, size: int, mean: MeanTimer) -> float:
    """Seconds of a batch among others, with rows that are there already."""
    begun: deque[FinishBatch] = deque()
    requests = np.zeros(size, np.int64)

    def compute() -> None:
        begun.append(way.begin(rows, requests)())
        if len(begun) == IN_FLIGHT:
            begun.popleft()()

    way.begin(rows, requests)()()  # now they are there
    found = mean(compute)
    for finish in begun:
        finish()
    return found


# What copies of a member take of a GPU as one model, and side by side.


def measure_fused_on_gpu(
    member: Member,
    path: Path,
    inputs: tuple[TensorSpec, ...],
    outputs: tuple[TensorSpec, ...],
    device: Device,
    largest: int,
    copies: int,
) -> Callable[[int], dict[str, float]]:
    """What tells the seconds of a batch of them, both ways, as they were compared when the copies were loaded.

    Raises:
        ModelInvalidError: they are no quicker as one model, or cannot be one.
    """
    members = [member.model_copy(update={"name": f"{member.name}-{i}"}) for i in range(copies)]
    models = [load_member(each, path, inputs, outputs, device) for each in members]
    for model in models:
        warm_up(member.name, model, inputs, outputs, largest)
    fold = GpuFusedModel(
        members, models, in_one_call(FusionGroup(members, models, [path] * copies, inputs, outputs, device))
    )
    rows = SyntheticBatches(member.name, fold, inputs, outputs * copies, largest)
    way = fold.way(inputs, rows.adapter, largest, DeviceInputs(CudaContext(), rows.adapter.inputs))
    if isinstance(way, ConcurrentExecutor):
        raise ModelInvalidError(f"copies of member '{member.name}' are no quicker as one model")

    def costs(size: int) -> dict[str, float]:
        apart, together = fold.seconds[min(known for known in fold.seconds if known >= size)]
        return {"seconds": together, "apartSeconds": apart}

    return costs
