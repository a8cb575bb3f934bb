"""`verify --write`: stores a few rows and their outputs, with which every replica checks its members and its rule."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.checks.differences import ValuePair
from ensemble_runtime.checks.samples import MAX_BYTES, SampleBatch, Samples, write_samples
from ensemble_runtime.checks.tolerances import get_tolerance
from ensemble_runtime.config import DeviceKind, Precision
from ensemble_runtime.config.combining.rules import rule_traits
from ensemble_runtime.config.verification import MemberDigests, hash_member, list_compactable_outputs
from ensemble_runtime.programs.verification.digests import hash_rule
from ensemblectl.checking.verify.members import ServedRows, request_members, start_server
from ensemblectl.checking.verify.rows import Arrays, take_rows
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.running.local.private_server import OfflineServer
from ensemblectl.util.manifests.editor import set_verification
from ensemblectl.util.manifests.files import edit_manifest
from ensemblectl.util.messages import note

_ROWS = 32
TARGET_BYTES = 8 * 2**20
"""Large images and masks get fewer rows, because every replica downloads and runs them at its start."""
MAX_WHOLE_BYTES = MAX_BYTES - 2**20
"""Outputs that fit into the file beside its headers stay whole."""


def record_samples(manifest: Manifest, server: OfflineServer, served: ServedRows) -> Samples:
    """Choose rows, and record each member's outputs in FP32 on a CPU, so that they apply to every device."""
    inputs = take_rows(served.rows.inputs, choose_sample_rows(served.rows.inputs, served.outputs))
    is_exact = served.device_kind is DeviceKind.CPU and all(member.precision.full for member in served.spec.members)
    if is_exact:
        return _record(manifest.ensemble.spec, server, inputs)
    server.close()
    with start_server(_move_to_cpu(manifest)) as reference:
        return _record(manifest.ensemble.spec, reference, inputs)


def choose_sample_rows(inputs: Arrays, outputs: Arrays) -> NDArray[np.intp]:
    """Return the positions of the rows to store: those that most often expose a fault, and then evenly spaced ones."""
    total = len(next(iter(inputs.values())))
    row_bytes = sum(_count_bytes(values) for values in (*inputs.values(), *outputs.values())) / total
    count = max(1, min(_ROWS, total, math.floor(TARGET_BYTES / max(row_bytes, 1))))
    unusual = [row for values in inputs.values() for row in _find_unusual_rows(values)]
    spread = np.linspace(0, total - 1, count).astype(int).tolist()
    chosen = list(dict.fromkeys(unusual))[: count // 2]
    chosen = list(dict.fromkeys([*chosen, *spread]))[:count]
    return np.sort(np.array(chosen, np.intp))


def _count_bytes(values: NDArray[Any]) -> int:
    if is_ragged(values):
        return sum(row.nbytes for row in values)
    return int(_measure_texts(values).sum()) if values.dtype.kind in "OSU" else values.nbytes


def _measure_texts(values: NDArray[Any]) -> NDArray[Any]:
    return np.array([len(str(text)) for text in values.ravel().tolist()]).reshape(len(values), -1)


def _find_unusual_rows(values: NDArray[Any]) -> list[int]:
    """Return the largest and the smallest row, and for each column of a table a row with a missing value."""
    if is_ragged(values):
        sizes = [row.size for row in values]
        return [int(np.argmax(sizes)), int(np.argmin(sizes))]
    if values.dtype.kind in "OSU":
        lengths = _measure_texts(values)
        extremes = [int(lengths.sum(axis=1).argmax()), int(lengths.sum(axis=1).argmin())]
        return [*extremes, *_find_first_rows(lengths == 0)]
    return _find_first_rows(np.isnan(values)) if values.ndim == 2 and values.dtype.kind == "f" else []


def _find_first_rows(flags: NDArray[np.bool_]) -> list[int]:
    rows: list[int] = flags.argmax(axis=0)[flags.any(axis=0)].tolist()
    return rows


def _move_to_cpu(manifest: Manifest) -> Manifest:
    def change(member: MemberSpec) -> MemberSpec:
        # The graph of an FP16 file cannot run in another precision.
        precision = member.precision if member.precision is Precision.FP16 else Precision.FP32
        changes = {"precision": precision, "calibration": None, "partition": None, "engines": None}
        return member.model_copy(update=changes | {"device_kinds": (DeviceKind.CPU,)})

    spec = manifest.ensemble.spec
    devices = type(spec.devices)(kinds=(DeviceKind.CPU,))
    return update_spec(manifest, members=tuple(map(change, spec.members)), devices=devices)


def _record(spec: EnsembleSpec, server: OfflineServer, inputs: Arrays) -> Samples:
    """Record the outputs of the members that repeat their results. `spec` is the one in the user's manifest."""
    batches = _split_by_shape(inputs)
    responses = [request_members(server.model, batch) for batch in batches]
    repeated = request_members(server.model, batches[0])
    digests = _hash_repeatable_members(spec, server, responses[0], repeated)
    combined_names = [tensor.name for tensor in spec.outputs]
    has_rule_inputs = rule_traits(spec.combination.rule).combines and len(digests) == len(server.spec.members)
    if not has_rule_inputs or not _are_repeated(combined_names, responses[0], repeated):
        combined_names = []
    recorded = []
    for batch, response in zip(batches, responses, strict=True):
        outputs = {name: {x.name: response[f"{x.name}@{name}"] for x in spec.outputs} for name in digests}
        combined = {name: response[name] for name in combined_names}
        recorded.append(SampleBatch(batch, outputs, combined=combined))
    stacking = server.spec.combination.model
    return Samples(digests, _fit_into_file(spec, recorded), rule=hash_rule(spec, stacking.sha256 if stacking else None))


def _hash_repeatable_members(
    spec: EnsembleSpec, server: OfflineServer, first: Arrays, repeated: Arrays
) -> dict[str, MemberDigests]:
    declared = {member.name: member for member in spec.members}
    digests = {}
    for member in server.spec.members:
        names = [name for name in repeated if name.endswith(f"@{member.name}")]
        if member.dropout or not _are_repeated(names, first, repeated):
            note(f"member '{member.name}' returns other outputs each time, so replicas will not check it")
            continue
        assert member.model.sha256 is not None, "pinned before the server started"
        predictions = spec.combination.predictions
        digests[member.name] = hash_member(
            declared[member.name], member.model.sha256, spec.inputs, spec.outputs, predictions
        )
    return digests


def _fit_into_file(spec: EnsembleSpec, recorded: list[SampleBatch]) -> list[SampleBatch]:
    if sum(map(count_batch_bytes, recorded)) > MAX_WHOLE_BYTES:
        note("replicas will not check the rule, because the outputs are too large to store")
        recorded = [replace(batch, combined={}) for batch in recorded]
    if sum(map(count_batch_bytes, recorded)) > MAX_WHOLE_BYTES:
        names = list_compactable_outputs(spec.inputs, spec.outputs)
        recorded = [batch.compact(names) for batch in recorded]
    return recorded


def remove_members(samples: Samples, names: Collection[str]) -> Samples:
    """Return the samples without the outputs of some members, and so without those of the rule."""
    if not names:
        return samples
    members = {name: digests for name, digests in samples.members.items() if name not in names}
    batches = []
    for batch in samples.batches:
        batches.append(replace(batch, outputs={name: batch.outputs[name] for name in members}, combined={}))
    return replace(samples, members=members, batches=batches)


def count_batch_bytes(batch: SampleBatch) -> int:
    """Return about the size of a batch in the file, where texts are not padded to `maxBytes`."""
    size = 0
    for tensors in (batch.inputs, batch.combined, *batch.outputs.values()):
        size += sum(map(_count_bytes, tensors.values()))
    return size


def _split_by_shape(inputs: Arrays) -> list[Arrays]:
    if not any(map(is_ragged, inputs.values())):
        return [inputs]
    rows = len(next(iter(inputs.values())))
    return [{name: np.asarray(values[row])[None] for name, values in inputs.items()} for row in range(rows)]


def _are_repeated(names: Sequence[str], first: Arrays, second: Mapping[str, NDArray[Any]]) -> bool:
    tolerance = get_tolerance(Precision.FP32).relative
    return not any(ValuePair(first[name], second[name]).find_mismatches(tolerance).any() for name in names)


def store_samples(manifest_file: Path, samples: Samples) -> Path:
    """Write the samples beside a manifest, and make the manifest refer to them.

    Raises:
        EnsembleError: A file cannot be written, or the manifest cannot be edited. Both files are then unchanged.
    """
    file = manifest_file.resolve().with_suffix(".samples.npz")
    draft = file.with_name(f".{file.name}.tmp")
    uri = f"file://./{quote(file.name)}"
    try:
        digest = write_samples(draft, samples)
        edit_manifest(
            manifest_file,
            lambda text: set_verification(text, uri, digest),
            lambda spec: spec.verification is not None and spec.verification.sha256 == digest,
            "remove its anchors and aliases",
        )
        draft.replace(file)
    finally:
        draft.unlink(missing_ok=True)
    return file
