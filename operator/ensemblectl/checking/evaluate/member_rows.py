"""Gets the members' own outputs for held-out records of a saved ensemble, by serving it without its functions."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.checks.distributions import is_distribution
from ensemble_runtime.commands.messages.split import SplitRequest
from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.transforms.base import format_member_output, is_member_output
from ensemble_runtime.config.transforms.functions import FunctionsOptions
from ensemble_runtime.config.transforms.spec import has_postprocess, has_side_effects
from ensemble_runtime.errors import DataError
from ensemble_runtime.models.members.postprocess import softmax
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.evaluate.commands import MEMBER_ROWS
from ensemblectl.data.item_rows import run_split, write_items
from ensemblectl.data.labels import MAX_OUTPUT_BYTES, Array, Arrays, HeldOutSet
from ensemblectl.running.local.offline_plans import plan_few_items
from ensemblectl.running.local.private_server import OfflineServer, to_offline_manifest
from ensemblectl.running.predict.run import predict_with_progress
from ensemblectl.util.messages import format_names, note

_ROWS_PER_REQUEST = 256
_BATCHES_PER_SPLIT = 128
"""Only the rows of so many files are in memory at once."""


@dataclass(frozen=True)
class MemberRows:
    """The members' outputs for all rows of some items."""

    split: SplitRequest
    items: Array
    """The item of each row."""
    outputs: Arrays
    """As ``OUTPUT@MEMBER``."""


def can_score_members(spec: EnsembleSpec, held_out: HeldOutSet) -> bool:
    """Return whether `predict_member_rows` may lead to a score for some member."""
    is_saved = [transform.type for transform in spec.transforms or ()] == [FunctionsOptions.type_name]
    if not is_saved or has_side_effects(spec):
        return False
    if not all(output.fixed for output in (held_out.output, *spec.outputs)):
        return False
    if has_postprocess(spec):
        traits = rule_traits(spec.combination.rule)
        return not (traits.per_row or traits.needs_all_members)
    return held_out.labels is not None and any(_has_fitting_shape(output, held_out.output) for output in spec.outputs)


def predict_member_rows(manifest: Manifest, profiles: Sequence[Path], items: Arrays, folder: Path) -> MemberRows:
    """Write the items into a folder, and run every member on their rows.

    Raises:
        EnsembleError: The ensemble does not start, an item is bad, or the outputs are too large.
    """
    manifest = to_offline_manifest(manifest, cascade=False)
    spec = manifest.ensemble.spec
    split = _write_all_items(spec, items, folder)
    serving = spec.serving.model_copy(update={"transform_workers": None, "optional_columns": None})
    bare = update_spec(manifest, transforms=None, serving=serving)
    row_bytes = len(spec.members) * sum(output.row_bytes for output in spec.outputs)
    row_items: list[int] = []
    outputs = defaultdict(list)
    with closing(OfflineServer(bare, profiles, make_plan=plan_few_items)) as server:
        for start in range(0, len(split.batches), _BATCHES_PER_SPLIT):
            rows = run_split(split.model_copy(update={"batches": split.batches[start : start + _BATCHES_PER_SPLIT]}))
            first_item = row_items[-1] + 1 if row_items else 0
            row_items.extend(first_item + rows.items)
            if len(row_items) * row_bytes > MAX_OUTPUT_BYTES:
                raise DataError("data: the members' outputs do not fit in 4 GiB; use fewer records")
            result = predict_with_progress(server.model, rows.inputs, _ROWS_PER_REQUEST, {"return_members": True})
            for name in filter(is_member_output, result.outputs):
                outputs[name].append(result.outputs[name])
    return MemberRows(split, np.array(row_items), {name: _join(batches) for name, batches in outputs.items()})


def write_member_rows(manifest: Manifest, rows: MemberRows, items: Arrays, folder: Path) -> SplitRequest:
    """Write the items and the outputs of their rows into a folder, and return `EvaluationRequest.postprocessed`."""
    write_npz(folder / MEMBER_ROWS, {"items": rows.items, **rows.outputs})
    return _write_all_items(to_offline_manifest(manifest, cascade=False).ensemble.spec, items, folder)


def _write_all_items(spec: EnsembleSpec, items: Arrays, folder: Path) -> SplitRequest:
    return write_items(spec, items, folder, max_bytes=sys.maxsize, rows_per_item=sys.maxsize)


def _join(batches: Sequence[Array]) -> Array:
    values = np.concatenate(batches)
    return np.char.encode(values.astype(str)) if values.dtype.kind in "OU" else values


def select_fitting_members(rows: MemberRows, result: TensorSpec, served: Array) -> dict[str, Array]:
    """Return the output of each member that can be scored like the `served` results of `combine`, by its name."""
    specs = {spec.name: spec for spec in rows.split.outputs}
    fitting = {}
    for member in rows.split.members:
        returned = member.returns or tuple(specs)
        names = [name for name in returned if _has_fitting_shape(specs[name], result)]
        if len(names) != 1:
            continue
        values = _convert_output(rows.outputs[format_member_output(names[0], member.name)], result, served)
        if values is not None:
            fitting[member.name] = _average_rows(values, rows.items).reshape(served.shape)
    if fitting:
        note(
            f"{format_names(fitting)}: scored without `combine`, on the mean output for a record's rows, "
            "after a softmax of any logits"
        )
    return fitting


def _has_fitting_shape(output: TensorSpec, result: TensorSpec) -> bool:
    if not (output.datatype.fractions and result.datatype.fractions):
        return False
    if result.shape not in ((), (1,)):
        return output.shape == result.shape
    return output.shape in ((), (1,)) or (output.shape == (2,) and result.kind is OutputKind.BINARY)


def _convert_output(values: Array, result: TensorSpec, served: Array) -> Array | None:
    """Return a member's rows in the terms of the result, or None if they are on another scale."""
    if not np.isfinite(values).all():  # those records would be missing from the ensemble's score too
        return None
    if not result.has_probabilities:
        is_same_scale = np.nanmin(served) <= np.median(values) <= np.nanmax(served)
        return values if is_same_scale else None
    are_probabilities = ((values >= 0) & (values <= 1)).all()
    has_both_classes = values[0].size > served[0].size
    if result.has_sigmoid and not has_both_classes:
        return values if are_probabilities else None
    if not is_distribution(values):
        values = softmax(values)
    return values[:, 1] if has_both_classes else values


def _average_rows(values: Array, items: Array) -> Array:
    _, starts, counts = np.unique(items, return_index=True, return_counts=True)
    means: Array = np.add.reduceat(values.reshape(len(values), -1), starts) / counts[:, np.newaxis]
    return means
