"""Turns the stored requests of a saved ensemble into the content of its samples file. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.requests import ClockUse, Provenance, RecordCosts, RowBatch, StoredRequest, Tensors
from ensemble_runtime.checks.samples import SampleBatch, Samples
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.config.verification import list_compactable_outputs
from ensemble_runtime.programs.functions.pickled.member import concatenate
from ensemble_runtime.programs.transforms.base import slice_rows
from ensemble_runtime.programs.verification.digests import hash_ensemble, hash_members, hash_rule, hash_transforms
from ensemblectl.checking.verify.stored.samples import MAX_WHOLE_BYTES, TARGET_BYTES, count_batch_bytes
from ensemblectl.saving.observing.cases import StoredCases

_ROWS = 64
_REQUEST_ROWS = 32
"""The first request leaves some rows for the probes with missing values."""


def build_samples(spec: EnsembleSpec, stored: StoredCases, clock: ClockUse, costs: RecordCosts | None) -> Samples:
    """Return the requests, and some of their rows for the checks of the cells and of the rule."""
    requests = stored.cases
    if not spec.transforms:
        requests = list(map(_use_records_as_rows, requests))
    members = {name: digests for name, digests in hash_members(spec).items() if name not in clock.members}
    batches = [_to_sample_batch(spec, members, rows) for rows in _choose_rows(spec, members, requests)]
    if sum(map(count_batch_bytes, batches)) > MAX_WHOLE_BYTES:
        names = list_compactable_outputs(spec.inputs, spec.outputs)
        batches = [batch.compact(names) for batch in batches]
    if sum(map(count_batch_bytes, batches)) > MAX_WHOLE_BYTES:
        batches = []
    provenance = Provenance(hash_transforms(spec), hash_ensemble(spec), clock, tuple(stored.synthetic), costs)
    return Samples(
        members, batches, as_trained=tuple(members), rule=hash_rule(spec), requests=requests, provenance=provenance
    )


def list_unchecked_steps(samples: Samples) -> list[str]:
    """Return a warning if the values of some step could not be stored."""
    if not any(request.batches for request in samples.requests):
        return ["replicas will not check any step, because the members' rows are too large to store"]
    if not samples.batches:
        return ["replicas will not check the members, whose rows are empty or too large to store"]
    return []


def _use_records_as_rows(request: StoredRequest) -> StoredRequest:
    return replace(request, batches=[replace(batch, inputs=request.inputs) for batch in request.batches])


def _choose_rows(spec: EnsembleSpec, members: Collection[str], requests: Sequence[StoredRequest]) -> list[RowBatch]:
    """Return the first rows, in one batch for each shape, so that a cell runs them in several batch sizes."""
    rows_by_shape: dict[object, list[RowBatch]] = {}
    size = 0
    for row in islice(_list_rows(requests), _ROWS):
        size += count_batch_bytes(_to_sample_batch(spec, members, row))
        if rows_by_shape and size > TARGET_BYTES:
            break
        shapes = tuple(values.shape for values in (*row.inputs.values(), *row.outputs.values()))
        rows_by_shape.setdefault(shapes, []).append(row)

    batches = []
    for rows in rows_by_shape.values():
        inputs = concatenate([dict(row.inputs) for row in rows])
        outputs = concatenate([dict(row.outputs) for row in rows])
        batches.append(RowBatch(inputs, outputs))
    return batches


def _list_rows(requests: Sequence[StoredRequest]) -> Iterator[RowBatch]:
    for request in requests:
        for batch in request.batches:
            is_empty = not all(values.size for values in (*batch.inputs.values(), *batch.outputs.values()))
            if is_empty:  # such as a photo without detections, which a `SampleBatch` cannot hold
                continue
            for row in range(min(batch.rows, _REQUEST_ROWS)):
                yield RowBatch(slice_rows(batch.inputs, row, 1), slice_rows(batch.outputs, row, 1))


def _to_sample_batch(spec: EnsembleSpec, members: Collection[str], rows: RowBatch) -> SampleBatch:
    outputs = {member: _select_member_outputs(spec, member, rows) for member in members}
    combined = {tensor.name: rows.outputs[tensor.name] for tensor in spec.outputs if tensor.name in rows.outputs}
    has_all_members = len(members) == len(spec.members)
    return SampleBatch(rows.inputs, outputs, combined=combined if has_all_members else {})


def _select_member_outputs(spec: EnsembleSpec, member: str, rows: RowBatch) -> Tensors:
    """Return a member's outputs as its cell does, with zeros for those that are not in its `returns`."""
    outputs = {}
    for tensor in spec.outputs:
        values = rows.outputs.get(format_member_output(tensor.name, member))
        if values is None:
            values = np.zeros((rows.rows, *map(abs, tensor.shape)), "S1" if tensor.text else tensor.numpy)
        outputs[tensor.name] = values
    return outputs
