"""Compares the served masks of an nnU-Net ensemble with those of `nnUNetPredictor`."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.data.scans import Cases, find_masks, list_cases
from ensemble_operator.inventory.runtime_command import run_runtime_command
from ensemble_operator.local.models import dump_config
from ensemble_operator.messages import note, note_if_no_tty, progress
from ensemble_operator.reports.scans import MaskVerificationReport
from ensemble_operator.scoring.scans import compare_masks, fetch_plans, remove_transform, write_masks
from ensemble_runtime.config.nnunet import ReferenceRequest, name_member
from ensemble_runtime.config.transforms.nnunet import NnUNetOptions
from ensemble_runtime.config.transforms.patch_cascade import PatchCascadeOptions
from ensemble_runtime.errors import ManifestError

_TOLERANCE = 1e-4
"""nnU-Net adds up its logits in FP16, so voxels on a border between labels can come out differently."""
_MEMBER = re.compile(name_member(r"(\d+|all)"))


def verify_scans(
    manifest: Manifest, data: Path, *, expected: Path | None, tolerance: float | None, max_cases: int
) -> MaskVerificationReport:
    """Serve the ensemble on this machine, and compare its masks with nnU-Net's, or with those in `expected`.

    Raises:
        EnsembleError: The manifest, the result folder or a scan is invalid, or the ensemble does not start.
    """
    full = remove_transform(manifest, PatchCascadeOptions.type_name)
    spec = full.ensemble.spec
    if spec.transforms != manifest.ensemble.spec.transforms:
        note("the cascade is switched off, so that every fold runs on every patch")
    plans = fetch_plans(spec)
    cases = list_cases(data, len(spec.request_signature.inputs))
    if len(cases) > max_cases:
        note(f"verifying the first {max_cases} of {len(cases)} cases")
        cases = dict(list(cases.items())[:max_cases])

    with tempfile.TemporaryDirectory(prefix="masks-") as scratch:
        # What can be wrong with the reference shows before the long predictions.
        references = None if expected is None else find_masks(expected, cases, "--expected")
        request = _describe_reference(spec, plans, cases, Path(scratch)) if expected is None else None
        served = write_masks(full, cases, Path(scratch, "served"), "the ensemble")
        if request is not None:
            references = _predict_references(request)
        assert references is not None
        (comparisons,) = compare_masks(plans, [(references, served.files)])
    reference = "nnUNetPredictor" if expected is None else "--expected"
    return MaskVerificationReport(reference, comparisons, _TOLERANCE if tolerance is None else tolerance)


def _describe_reference(spec: EnsembleSpec, plans: Path, cases: Cases, destination: Path) -> ReferenceRequest:
    """Return the settings with which nnU-Net does what the manifest says."""
    transforms = {transform.type: transform for transform in spec.transforms or ()}
    if not transforms[NnUNetOptions.type_name].allow_pickle:
        raise ManifestError(
            "transforms[0].allowPickle: nnUNetPredictor loads the checkpoints, which can run code; if you trust them, "
            "set it to true, or pass nnU-Net's masks with --expected"
        )
    folds = []
    for member in spec.members:
        match = _MEMBER.fullmatch(member.name)
        if match is None and not member.shadow:
            raise ManifestError(f"member '{member.name}': its fold is unknown; name it like fold-0, or use --expected")
        if match is not None and not member.shadow:
            folds.append(match[1])
    options = {name: transform.parse_options().model_dump() for name, transform in transforms.items()}
    return ReferenceRequest(
        model=plans,
        folds=tuple(folds),
        step_size=1 - options.get("SlidingWindows", {}).get("overlap", 0.5),
        use_mirroring="Flips" in options,
        use_postprocessing=options[NnUNetOptions.type_name]["postprocessing"],
        cases=cases,
        destination=destination,
    )


def _predict_references(request: ReferenceRequest) -> dict[str, Path]:
    note_if_no_tty(f"predicting {len(request.cases)} cases with nnUNetPredictor, on CPU")
    with progress() as bar:
        task = bar.add_task("nnUNetPredictor", total=len(request.cases), detail="")
        for record in run_runtime_command("nnunet", "predict", document=dump_config(request)):
            bar.update(task, advance=1, detail=record["case"])
    return find_masks(request.destination, request.cases, "nnUNetPredictor")
