"""What copies of a member take of a GPU as one model, and side by side."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from ensemble_runtime.backends.checks import warm_up
from ensemble_runtime.config import Device, Member, TensorSpec
from ensemble_runtime.devices.cuda import CudaContext
from ensemble_runtime.engines.batch_adapter import SyntheticBatches
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.fold.fold import FusionGroup
from ensemble_runtime.members.fold.folded import in_one_call
from ensemble_runtime.members.gpu.fold import ConcurrentExecutor, GpuFusedModel
from ensemble_runtime.members.gpu.memory import DeviceInputs
from ensemble_runtime.members.loader import load_member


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
