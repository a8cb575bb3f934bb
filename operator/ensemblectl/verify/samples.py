"""`verify --write`: stores a few rows and each member's outputs, with which every replica checks itself."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec, MemberSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.compare.differences import ValuePair
from ensemble_runtime.compare.samples import MAX_BYTES, SampleBatch, Samples, write_samples
from ensemble_runtime.config import DeviceKind, Precision
from ensemble_runtime.config.tolerances import get_tolerance
from ensemble_runtime.config.verification import hash_member, list_compactable_outputs
from ensemblectl.client.inference import is_ragged, predict
from ensemblectl.client.server import ServedModel
from ensemblectl.local.private_server import OfflineServer
from ensemblectl.manifest_editor import set_verification
from ensemblectl.manifest_file import edit_manifest
from ensemblectl.messages import note
from ensemblectl.verify.members import ServedRows, start_server
from ensemblectl.verify.rows import Arrays, take_rows

_ROWS = 32
_TARGET_BYTES = 8 * 2**20
"""Large images and masks get fewer rows, because every replica downloads and runs them at its start."""
_MAX_WHOLE_BYTES = MAX_BYTES - 2**20
"""Outputs that fit into the file beside its headers stay whole, so that the previous release's runtime reads them."""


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
    count = max(1, min(_ROWS, total, math.floor(_TARGET_BYTES / max(row_bytes, 1))))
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
    responses = [_request_members(server.model, batch) for batch in batches]
    repeated = _request_members(server.model, batches[0])
    declared = {member.name: member for member in spec.members}
    digests = {}
    for member in server.spec.members:
        if member.dropout or not _are_repeated(member.name, responses[0], repeated):
            note(f"member '{member.name}' returns other outputs each time, so replicas will not check it")
            continue
        assert member.model.sha256 is not None, "pinned before the server started"
        predictions = spec.combination.predictions
        digests[member.name] = hash_member(
            declared[member.name], member.model.sha256, spec.inputs, spec.outputs, predictions
        )
    recorded = []
    for batch, response in zip(batches, responses, strict=True):
        outputs = {name: {x.name: response[f"{x.name}@{name}"] for x in spec.outputs} for name in digests}
        recorded.append(SampleBatch(batch, outputs))
    if sum(map(_count_batch_bytes, recorded)) > _MAX_WHOLE_BYTES:
        names = list_compactable_outputs(spec.inputs, spec.outputs)
        recorded = [batch.compact(names) for batch in recorded]
    return Samples(digests, recorded)


def _count_batch_bytes(batch: SampleBatch) -> int:
    size = 0
    for tensors in (batch.inputs, *batch.outputs.values()):
        size += sum(map(_count_bytes, tensors.values()))
    return size


def _split_by_shape(inputs: Arrays) -> list[Arrays]:
    if not any(map(is_ragged, inputs.values())):
        return [inputs]
    rows = len(next(iter(inputs.values())))
    return [{name: np.asarray(values[row])[None] for name, values in inputs.items()} for row in range(rows)]


def _request_members(server: ServedModel, inputs: Arrays) -> Arrays:
    return predict(server, inputs, rows_per_request=_ROWS, parameters={"return_members": True}).outputs


def _are_repeated(member: str, first: Arrays, second: Mapping[str, NDArray[Any]]) -> bool:
    tolerance = get_tolerance(Precision.FP32).relative
    names = [name for name in first if name.endswith(f"@{member}")]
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
