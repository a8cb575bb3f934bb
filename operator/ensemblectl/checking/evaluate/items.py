"""Predicts held-out items through transforms that merge the outputs, such as boxes in a photo's pixels.

The server has no result of a single member for such an item. Each member is therefore served alone, with the same
transforms. With the rule Transform or `postprocess`, only the ensemble is served here; see `member_rows`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_operator.planner import Plan
from ensemble_runtime.config import OutputKind, Rule, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.combining.stacking import is_stacked
from ensemble_runtime.config.transforms.spec import has_postprocess, has_side_effects
from ensemble_runtime.errors import DataError
from ensemblectl.clients.gateway.inference import InferenceResult, RequestSender, split_rows
from ensemblectl.clients.gateway.results import stack_items
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.labels import MAX_OUTPUT_BYTES, HeldOutSet, to_targets
from ensemblectl.running.local.offline_plans import PlanManifest, plan_few_items
from ensemblectl.running.local.private_server import OfflineServer, to_offline_manifest
from ensemblectl.running.predict.run import show_row_progress
from ensemblectl.util.messages import note_if_no_tty

Array = NDArray[Any]

_ROWS_PER_REQUEST = 256
_UNLABELLED = -1


def predict_items(
    manifest: Manifest, profiles: Sequence[Path], held_out: HeldOutSet, make_plan: PlanManifest
) -> tuple[HeldOutSet, dict[str, Array], Plan]:
    """Return the items, the results of the ensemble and as OUTPUT@MEMBER of its members, and the ensemble's plan.

    Maps that differ in size are flattened and padded to one size, and so are their labels.

    Raises:
        EnsembleError: The ensemble does not start, an item is bad, or the results are too large.
    """
    manifest = to_offline_manifest(manifest, cascade=False)
    members = manifest.ensemble.spec.members
    max_bytes = MAX_OUTPUT_BYTES // len(members)
    spec = manifest.ensemble.spec
    has_member_results = rule_traits(spec.combination.rule).combines and not has_postprocess(spec)
    if has_member_results and len(members) > 1 and has_side_effects(spec):
        raise DataError(
            "the saved functions have side effects, and `evaluate` would run them again for each member; use `score`"
        )
    with closing(OfflineServer(manifest, profiles, make_plan=make_plan)) as server:
        shapes, outputs = _request_outputs(server.model, held_out, max_bytes)
        plan = server.plan
    combined = dict(outputs)
    if has_member_results:
        for member in members:
            results = combined
            if len(members) > 1:
                note_if_no_tty(f"predicting with member '{member.name}' alone")
                alone = _keep_member(manifest, member)
                with closing(OfflineServer(alone, profiles, make_plan=plan_few_items)) as server:
                    _, results = _request_outputs(server.model, held_out, max_bytes)
            outputs |= {f"{name}@{member.name}": values for name, values in results.items()}
    if shapes and held_out.labels is not None:
        held_out = _pad_labels(held_out, shapes, combined[held_out.output.name].shape)
    return held_out, outputs, plan


def explain_missing_subsets(spec: EnsembleSpec, output: TensorSpec) -> str | None:
    """Return why the rule cannot be applied to the members' results for whole items, or None if it can be tried."""
    is_like_a_row = any((row.name, row.kind) == (output.name, output.kind) for row in spec.outputs)
    return None if is_like_a_row else f"a transform computes '{output.name}' after the members are combined"


def _keep_member(manifest: Manifest, member: MemberSpec) -> Manifest:
    spec = manifest.ensemble.spec
    combination = spec.combination
    if is_stacked(spec.inputs):  # the member needs the levels below it, so the others stay without a weight
        weighted = tuple(
            other.model_copy(update={"weight": float(other.name == member.name)}) for other in spec.members
        )
        mean = combination.model_copy(update={"rule": Rule.WEIGHTED_MEAN})
        return update_spec(manifest, members=weighted, combination=mean)
    traits = rule_traits(combination.rule)
    if traits.needs_all_members or traits.needs_model:
        combination = combination.model_copy(update={"rule": Rule.MEAN, "model": None})
    has_boxes = any(output.kind is OutputKind.DETECTION for output in spec.outputs)
    has_one_row = all(transform.type in ("Photo", "Letterbox") for transform in spec.transforms or ())
    if has_boxes and has_one_row:
        # Fusion would merge the member's own overlapping boxes. Flips need it, to merge those of their rows.
        combination = combination.model_copy(update={"iou_threshold": 1.0})
    members = (member.model_copy(update={"weight": 1.0}),)
    return update_spec(manifest, members=members, combination=combination, verification=None)


def _request_outputs(
    server: ServedModel, held_out: HeldOutSet, max_bytes: int
) -> tuple[list[tuple[int, ...]], dict[str, Array]]:
    """Return the evaluated output and its variance, after the shape of each item's result if they differ."""
    output = held_out.output
    variances = [x.name for x in server.outputs.values() if x.of == output.name and x.kind is OutputKind.VARIANCE]
    names = [output.name, *variances]
    rows = len(next(iter(held_out.arrays.values())))
    results: dict[int, Mapping[str, Array]] = {}

    def keep_result(index: int, result: InferenceResult) -> None:
        values = result.outputs[output.name]
        # Padding makes every result as large as the largest.
        fitting_rows = max_bytes // max(1, values[0].nbytes)
        if rows > fitting_rows:
            raise DataError(
                f"data: got {rows:,} items, but the members' results for only {fitting_rows:,} of this size fit in "
                "4 GiB; use fewer or smaller ones"
            )
        results[index] = result.outputs

    parts = split_rows(server, held_out.arrays, rows, _ROWS_PER_REQUEST, 1)
    with show_row_progress() as on_progress:
        RequestSender(server, held_out.arrays, {}, names, on_progress).send(parts, keep_result)
    # Items of one shape share requests, so the parts need not be in order.
    order = np.argsort(np.concatenate([np.arange(rows)[part] for part in parts]))
    batches = {name: [results[index][name] for index in range(len(parts))] for name in names}
    shapes = [batch.shape[1:] for batch in batches[output.name]]
    if len(set(shapes)) == 1 or output.kind is OutputKind.DETECTION:
        return [], {name: stack_items(name, batches[name], server)[order] for name in names}
    return shapes, {name: _pad_maps(server.outputs[name], batches[name]) for name in names}


def _pad_maps(spec: TensorSpec, batches: Sequence[Array]) -> Array:
    """Flatten the variable axes of single items, and repeat each item's values up to the size of the largest.

    Repeated values, unlike a constant, do not make the members seem to agree.
    """
    variable = [axis for axis, size in enumerate(spec.shape, 1) if size == -1]
    if variable != list(range(variable[0], variable[-1] + 1)):
        raise DataError(f"cannot evaluate output '{spec.name}', whose variable axes are not adjacent")
    flat_shape = [1, *(1 if size == -1 else size for size in spec.shape)]
    flat_shape[variable[-1]] = -1
    flattened = [batch.reshape(flat_shape) for batch in batches]
    positions = np.arange(max(batch.shape[variable[-1]] for batch in flattened))
    return np.concatenate([batch.take(positions, variable[-1], mode="wrap") for batch in flattened])


def _pad_labels(held_out: HeldOutSet, shapes: Sequence[tuple[int, ...]], padded_shape: tuple[int, ...]) -> HeldOutSet:
    """Return the items with masks in the layout of `_pad_maps`, in which the padding is unlabelled."""
    output = held_out.output
    masks = held_out.labels
    if output.kind is not OutputKind.SEGMENTATION or not isinstance(masks, np.ndarray):
        raise DataError(
            f"--labels: output '{output.name}' differs in size between items; evaluate each size separately"
        )
    sizes = []
    for row, (mask, shape) in enumerate(zip(masks, shapes, strict=True)):
        expected = tuple(size for size, declared in zip(shape, output.shape, strict=True) if declared == -1)
        if np.shape(mask) != expected:
            raise DataError(
                f"--labels: the mask of row {row} has the shape {list(np.shape(mask))}, expected {list(expected)}"
            )
        sizes.append(math.prod(expected))
    padded = np.stack([np.resize(mask, max(sizes)) for mask in masks])
    targets = to_targets(padded, output, padded_shape, scored=True)
    flat_targets = targets.reshape(len(sizes), -1)
    for row, size in enumerate(sizes):
        flat_targets[row, size:] = _UNLABELLED
    return replace(held_out, labels=flat_targets.reshape(targets.shape), is_converted=True)
