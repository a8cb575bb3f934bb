"""Serves variants of an nnU-Net ensemble on this machine, writes their masks, and compares them."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.client.inference import predict
from ensemble_operator.client.server import ServedModel
from ensemble_operator.data.scans import Cases
from ensemble_operator.errors import ServerRefusedError
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.local.models import dump_config
from ensemble_operator.messages import note_if_no_tty, progress
from ensemble_operator.scoring.server import OfflineServer, to_offline_manifest
from ensemble_runtime.config import Member
from ensemble_runtime.config.nnunet import MASK, MaskComparison, MaskComparisonRequest
from ensemble_runtime.config.transforms.nnunet import PLANS, NnUNetOptions
from ensemble_runtime.errors import DataError, ManifestError


@dataclass(frozen=True)
class Masks:
    """The masks that one variant has written."""

    files: dict[str, Path]
    """By case."""
    seconds_per_case: float
    """The mean time from sending a scan to receiving its mask."""


def is_nnunet(spec: EnsembleSpec) -> bool:
    """Return whether the items of an ensemble are scans for nnU-Net."""
    return spec.transforms is not None and spec.transforms[0].type == NnUNetOptions.type_name


def fetch_plans(spec: EnsembleSpec) -> Path:
    """Return the local path of the NnUNet transform's file, after its digest has been checked."""
    assert spec.transforms is not None and spec.transforms[0].files is not None
    plans = Member(name=PLANS, model=spec.transforms[0].files[PLANS].source)
    *_, record = run_runtime_command("fetch", document={"members": [dump_config(plans)]})
    return Path(record["path"])


def update_spec(manifest: Manifest, **changes: object) -> Manifest:
    """Return the manifest with other values for some fields of its spec."""
    spec = manifest.ensemble.spec.model_copy(update=changes)
    return replace(manifest, ensemble=manifest.ensemble.model_copy(update={"spec": spec}))


def remove_transform(manifest: Manifest, type_name: str) -> Manifest:
    """Return the manifest without the transforms of one type."""
    transforms = manifest.ensemble.spec.transforms or ()
    return update_spec(manifest, transforms=tuple(spec for spec in transforms if spec.type != type_name))


def write_masks(manifest: Manifest, cases: Cases, folder: Path, label: str, profiles: Sequence[Path] = ()) -> Masks:
    """Serve an ensemble, and write each case's mask into a new folder. `label` names it in the progress bar.

    Raises:
        EnsembleError: The ensemble does not start, or rejects a case.
    """
    spec = manifest.ensemble.spec
    if spec.devices.simulated:
        raise ManifestError("devices.simulated: simulated devices run no model; remove them")
    assert spec.transforms is not None
    options = spec.transforms[0].parse_options()
    assert isinstance(options, NnUNetOptions)
    folder.mkdir()
    files = {case: folder / f"{case}{options.file_ending}" for case in cases}

    with closing(OfflineServer(to_offline_manifest(manifest), profiles, quick=True)) as server, progress() as bar:
        task = bar.add_task(label, total=len(cases), detail="")
        note_if_no_tty(f"predicting {len(cases)} cases with {label}")
        started = time.monotonic()
        for done, (case, channels) in enumerate(cases.items()):
            bar.update(task, completed=done, detail=case)
            files[case].write_bytes(_request_mask(server.model, channels))
        return Masks(files, (time.monotonic() - started) / len(cases))


def _request_mask(server: ServedModel, channels: Sequence[Path]) -> bytes:
    try:
        contents = [np.array([path.read_bytes()], object) for path in channels]
    except OSError as error:
        raise DataError(f"--data: {error.filename}: {error.strerror}") from error
    inputs = {tensor.name: content for tensor, content in zip(server.inputs, contents, strict=True)}
    try:
        result = predict(server, inputs, rows_per_request=1, parameters={})
    except ServerRefusedError as error:
        raise ServerRefusedError(f"{channels[0]}: {error}", error.status) from error
    return bytes(result.outputs[MASK][0])


def compare_masks(
    plans: Path, pairs: Sequence[tuple[Mapping[str, Path], Mapping[str, Path]]]
) -> list[dict[str, MaskComparison]]:
    """Return the comparisons by case, for each pair of reference masks and served masks.

    All pairs go to one process, because it takes seconds to import nnU-Net.
    """
    files = tuple((references[case], masks[case]) for references, masks in pairs for case in masks)
    request = MaskComparisonRequest(model=plans, pairs=files)
    records = iter(list(run_runtime_command("nnunet", "compare", document=dump_config(request))))
    return [{case: MaskComparison.model_validate(next(records)) for case in masks} for _, masks in pairs]
