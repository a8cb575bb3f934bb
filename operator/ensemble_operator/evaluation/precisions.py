"""Finds the cheapest precisions at which the combined output still agrees with FP32."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec, InferenceEnsemble
from ensemble_operator.client.inference import is_ragged
from ensemble_operator.client.unknown_categories import describe_unknown_categories, flatten_counts
from ensemble_operator.data.annotations import BoxLabels
from ensemble_operator.data.inputs import DataOptions
from ensemble_operator.data.item_rows import split_items
from ensemble_operator.data.labels import HeldOutSet, read_held_out
from ensemble_operator.inventory.local import discover_local_devices
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.local.models import dump_config, fetch_missing, restrict_to_working_gpus
from ensemble_operator.local.planning import resolve_digests
from ensemble_operator.manifest_editor import set_precisions
from ensemble_operator.manifest_file import edit_manifest, read_manifest
from ensemble_operator.manifests.runtime_config import to_runtime_device, to_runtime_member
from ensemble_operator.messages import note, note_if_no_tty, progress, warn
from ensemble_runtime.config import Cell, DeviceKind, Member, RuntimeConfig, TensorSpec
from ensemble_runtime.config.transforms.spec import keeps_outputs
from ensemble_runtime.errors import DataError, DeviceUnavailableError

_MAX_ROW_BYTES = 2**30
"""The limit on the rows that are made of items."""


@dataclass(frozen=True)
class OptimizeOptions:
    """The rows on which precisions are chosen, and how closely the results must agree with FP32."""

    data: Path
    labels: str | None
    target: str | None
    reading: DataOptions
    agreement: float
    tolerance: float
    max_rows: int | None


@dataclass(frozen=True)
class Optimization:
    """The report on the chosen precisions, and the ensemble that they were chosen for."""

    report: dict[str, Any]
    spec: EnsembleSpec
    members: Sequence[Member]
    """The members with their digests."""

    def write(self, file: Path) -> None:
        """Write the precisions into the manifest.

        Raises:
            DataError: The manifest has changed, or cannot be edited.
        """
        if read_manifest(file).ensemble.spec != self.spec:
            raise DataError(f"--write: {file} was edited during the run; run the command again")
        write_precisions(file, self.report, self.members)


def optimize_precisions(file: Path, options: OptimizeOptions) -> Optimization:
    """Choose each member's precision on the rows of a file.

    Raises:
        EnsembleError: The manifest, a model or a device is invalid or missing, or the data is unfit or too small.
    """
    ensemble = read_manifest(file).ensemble
    if options.labels is not None and not keeps_outputs(ensemble.spec):
        raise DataError(
            "--labels: they belong to whole items, and precisions are compared on the rows that the transforms make; "
            "omit them, and check the result with `ensemblectl evaluate`"
        )
    held_out = read_held_out(ensemble, options.data, options.labels, options.reading, options.target)
    if ensemble.spec.transforms:
        held_out = _split_into_rows(ensemble.spec, held_out)
    config = _build_config(ensemble)
    fetch_missing(config.members)
    rows = len(next(iter(held_out.arrays.values())))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        request = {"config": dump_config(config), "folder": name, "rows": rows, "maxRows": options.max_rows}
        request |= {"agreement": options.agreement, "tolerance": options.tolerance}
        for i, spec in enumerate(config.inputs):
            _save_input(folder, i, spec, held_out.arrays[spec.name])
        if options.labels is not None:
            request["labelled"] = dump_config(held_out.output)
            np.save(folder / "truth.npy", _read_targets(ensemble.spec, held_out, request), allow_pickle=False)
        report = _run(request)
    warning = describe_unknown_categories(flatten_counts(report["unknownCategories"]))
    if warning:
        warn(f"among the rows that were run, there are {warning}")
    return Optimization(report, ensemble.spec, config.members)


def _split_into_rows(spec: EnsembleSpec, held_out: HeldOutSet) -> HeldOutSet:
    """Return the rows that the members see, on which the precisions are compared."""
    rows = split_items(spec, held_out.arrays, max_bytes=_MAX_ROW_BYTES)
    total = len(next(iter(held_out.arrays.values())))
    note(f"comparing on {len(rows.items):,} rows that the transforms make of {rows.items[-1] + 1:,} of {total:,} items")
    labels = held_out.labels
    if isinstance(labels, BoxLabels):
        raise DataError(
            "--labels: the boxes belong to whole items, and not to the rows that the transforms make; omit them"
        )
    return replace(held_out, arrays=rows.inputs, labels=None if labels is None else labels[rows.items])


def _build_config(ensemble: InferenceEnsemble) -> RuntimeConfig:
    """Return a configuration in which each member has a cell on all devices of its fastest available type."""
    choice = ensemble.spec.devices
    found = [x for x in discover_local_devices(choice.cpu_cores_per_device) if x.kind in choice.effective_kinds]
    spec, devices = restrict_to_working_gpus(ensemble.spec, found)
    spec, digests = resolve_digests(spec)
    cells = []
    for member in spec.members:
        own = sorted((x for x in devices if x.kind in member.device_kinds), key=lambda x: x.kind is not DeviceKind.GPU)
        if not own:
            raise DeviceUnavailableError(
                f"member '{member.name}': optimize needs a CPU or a GPU of this machine; allow one in `devices.kinds`"
            )
        size = max(member.batch_sizes)
        cells += [Cell(device=x.name, member=member.name, batch_size=size) for x in own if x.type == own[0].type]
    return RuntimeConfig(
        name=ensemble.metadata.name,
        members=tuple(to_runtime_member(member, digests[member.name]) for member in spec.members),
        inputs=spec.inputs,
        outputs=spec.outputs,
        combination=spec.combination,
        devices=tuple(to_runtime_device(x) for x in devices if any(cell.device == x.name for cell in cells)),
        cells=tuple(cells),
    )


def _save_input(folder: Path, index: int, spec: TensorSpec, array: Any) -> None:
    """Write the values of an input in one dimension, and for each row its shape and whether it has NaN.

    Raises:
        DataError: A text is too long for the server, or the disk is full.
    """
    if is_ragged(array):
        shapes, values = np.array([row.shape for row in array]), np.concatenate([row.ravel() for row in array])
    else:
        shapes, values = np.tile(np.array(array.shape[1:], np.int64), (len(array), 1)), array.ravel()
    if spec.text:
        texts = [x if isinstance(x, bytes) else str(x).encode(errors="replace") for x in values.tolist()]
        if (longest := max(map(len, texts))) > spec.itemsize:
            raise DataError(
                f"data '{spec.name}': got a text of {longest:,} bytes, expected at most {spec.itemsize:,}; "
                "raise the input's `maxBytes`"
            )
        values = np.array(texts, f"S{max(1, longest)}")
    try:
        np.save(folder / f"{index}.shapes.npy", shapes)
        np.save(folder / f"{index}.nan.npy", [values.dtype.kind == "f" and np.isnan(row).any() for row in array])
        np.save(folder / f"{index}.npy", values, allow_pickle=False)
    except OSError as error:
        raise DataError(f"cannot write the rows to {folder}: {error}; set TMPDIR to a larger disk") from error


def _read_targets(spec: EnsembleSpec, held_out: HeldOutSet, request: Mapping[str, Any]) -> Any:
    """Return the labels as targets. Boxes and variable shapes need the coordinates and the shape of real results."""
    if held_out.is_converted and not isinstance(held_out.labels, BoxLabels):
        return held_out.labels
    _run({**request, "preview": True})
    preview = np.load(Path(request["folder"]) / "preview.npy")
    return held_out.targets(spec, np.broadcast_to(np.fmax.reduce(preview), (request["rows"], *preview.shape[1:])))


def _run(request: Mapping[str, Any]) -> dict[str, Any]:
    """Run the runtime's command with a progress bar, and return its report."""
    report: dict[str, Any] = {}
    started = time.monotonic()
    with progress() as bar:
        task = bar.add_task("starting", total=1, detail="")
        for record in run_runtime_command("optimize", document=request):
            if "activity" not in record:
                report = record
            elif not record["done"]:
                started = time.monotonic()
                bar.update(task, description=record["activity"], completed=0, detail="")
                note_if_no_tty(record["activity"])
            else:
                left = (time.monotonic() - started) * (1 / record["done"] - 1)
                bar.update(task, completed=record["done"], detail=f"about {max(left, 0):.0f} s left")
    return report


def write_precisions(file: Path, report: Mapping[str, Any], members: Sequence[Member]) -> None:
    """Write the chosen precisions into the manifest. An INT8 member also gets its calibration and its digest.

    Raises:
        DataError: The manifest cannot be edited or written; it is unchanged.
    """
    chosen = {entry["name"]: (entry["precision"], entry["calibration"]) for entry in report["members"]}
    changed = [
        member.model_copy(update={"precision": choice[0], "calibration": choice[1]})
        for member in members
        if (choice := chosen.get(member.name)) and choice != (member.precision, member.calibration)
    ]
    if not changed:
        note(f"{file} is unchanged: it already has these precisions")
        return
    before = read_manifest(file, to_evaluate=True).ensemble.spec
    wanted = {m.name: (m.precision, m.calibration) for m in (*before.members, *changed)}
    edit_manifest(
        file,
        lambda text: set_precisions(text, changed),
        lambda spec: {m.name: (m.precision, m.calibration) for m in spec.members} == wanted,
        "copy `precision` and `calibration` from --output json",
    )
    note(f"wrote the precisions to {file}")
