"""Derives the runtime's queue from a manifest, before there is a plan."""

from __future__ import annotations

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.planner import TransformStage
from ensemble_operator.planner.model.problem import RowQueue
from ensemble_runtime.config.capacity.sizes import count_default_queue_rows, row_stride
from ensemble_runtime.config.transforms.spec import is_batched, keeps_outputs


def build_row_queue(spec: EnsembleSpec, stage: TransformStage | None) -> RowQueue:
    """Return the queue that an ensemble's runtime will have. `stage` has the profile of its transforms."""
    # The longer queue of a table is left out. Counting it would change the plans of running pods.
    rows = spec.serving.queue_rows or count_default_queue_rows(estimate_tensor_bytes(spec))
    return RowQueue(rows, spec.serving.gateway_count, is_ordered=_has_several_rows_per_item(spec, stage))


def estimate_tensor_bytes(spec: EnsembleSpec) -> int:
    """Return the runtime's `tensor_bytes`, without the partial sums that some plans add."""
    input_bytes = sum(map(row_stride, spec.inputs))
    output_bytes = sum(map(row_stride, spec.outputs))
    return input_bytes + (len(spec.members) + 1) * output_bytes


def _has_several_rows_per_item(spec: EnsembleSpec, stage: TransformStage | None) -> bool:
    if not spec.transforms:
        return False
    if stage is not None and stage.rows is not None:
        return stage.rows > 1
    return not keeps_outputs(spec) and not is_batched(spec.transforms)
