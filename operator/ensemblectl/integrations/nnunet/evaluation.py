"""Scores an nnU-Net ensemble with fewer folds and without mirroring, and calibrates its patch cascade.

Each variant is planned and served on its own, so its time is what it would take on this machine.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.config.transforms.patch_cascade import PatchCascadeOptions
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.errors import DataError, ManifestError
from ensemble_runtime.integrations.nnunet.schema import read_model
from ensemblectl.checking.evaluate.ensemble import EvaluateOptions
from ensemblectl.checking.evaluate.evaluator import EvaluatorResult
from ensemblectl.clients.gateway.server import describe_model
from ensemblectl.data.file_layout import Item
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.items import list_items
from ensemblectl.integrations.nnunet.layout import find_labels
from ensemblectl.integrations.nnunet.masks import (
    Masks,
    compare_masks,
    fetch_plans,
    get_file_ending,
    write_masks,
)
from ensemblectl.integrations.nnunet.report import MaskEvaluationReport, VariantScores, find_lowest_dice
from ensemblectl.running.local.offline_plans import plan_few_rows
from ensemblectl.running.local.private_server import OfflineServer, to_offline_manifest
from ensemblectl.util.manifests.editor import set_transform, to_flow_yaml
from ensemblectl.util.manifests.files import edit_manifest
from ensemblectl.util.messages import note, note_if_no_tty

_CASCADE = PatchCascadeOptions.type_name
_WINDOWS = "SlidingWindows"
_FLIPS = "Flips"
_THRESHOLDS = (0.6, 0.75, 0.9, 0.99, 0.999)
"""From the cheapest to the strictest."""


@dataclass(frozen=True)
class _Run:
    spec: EnsembleSpec
    masks: Masks


class _Runner:
    """Serves one variant after the other, on the same cases."""

    def __init__(self, cases: Sequence[Item], profiles: Sequence[Path], scratch: Path) -> None:
        self.runs: list[_Run] = []
        self._cases = cases
        self._profiles = profiles
        self._scratch = scratch

    def run(self, manifest: Manifest) -> Masks:
        spec = manifest.ensemble.spec
        folder = self._scratch / str(len(self.runs))
        note_if_no_tty(f"predicting {len(self._cases)} cases with {_describe_variant(spec)}")
        with closing(OfflineServer(to_offline_manifest(manifest), self._profiles, make_plan=plan_few_rows)) as server:
            masks = write_masks(server.model, self._cases, folder, get_file_ending(spec))
        self.runs.append(_Run(spec, masks))
        return masks


def evaluate_manifest(manifest: Manifest, options: EvaluateOptions) -> EvaluatorResult:
    """Check the options of `evaluate`, and run `evaluate_scans`."""
    if not isinstance(options.data, Path):
        raise DataError("--log: does not apply to an nnU-Net ensemble; pass its scans with --data")
    for option, value in {"--metric": options.metric, "--target": options.target}.items():
        if value is not None:
            raise DataError(f"{option}: does not apply to an nnU-Net ensemble; remove it")
    if options.write and options.agreement is None:
        raise DataError("--write: folds have no weights to fit; add --agreement DICE to calibrate a cascade")
    labels = None if options.labels is None else Path(options.labels)
    report = evaluate_scans(manifest, options.data, labels, options.agreement, options.profiles)
    write = partial(write_patch_cascade, spec=manifest.ensemble.spec, report=report)
    return EvaluatorResult(report.to_document(), report.render, write)


def evaluate_scans(
    manifest: Manifest, data: Path, labels: Path | None, agreement: float | None, profiles: Sequence[Path]
) -> MaskEvaluationReport:
    """Compare the full ensemble with cheaper variants, or with `agreement` with cascades until one reaches that Dice.

    Raises:
        EnsembleError: The manifest, a scan or a label file is invalid, or the ensemble does not start.
    """
    if manifest.ensemble.spec.devices.simulated:
        raise ManifestError("devices.simulated: simulated devices run no model; remove them to evaluate the ensemble")
    members = tuple(member for member in manifest.ensemble.spec.members if not member.shadow)
    manifest = update_spec(manifest, members=members)
    full = _remove_transform(manifest, _CASCADE)
    plans = fetch_plans(full.ensemble.spec)
    cases = list_items([str(data)], describe_model(full.ensemble.metadata.name, full.ensemble.spec), DataOptions())
    assert cases is not None
    ending = get_file_ending(full.ensemble.spec)
    truth = None if labels is None else find_labels(labels, (case.name for case in cases), ending)

    with tempfile.TemporaryDirectory(prefix="masks-") as scratch:
        runner = _Runner(cases, profiles, Path(scratch))
        full_masks = runner.run(full)
        threshold = None
        if agreement is not None:
            threshold = _calibrate_cascade(runner, full, full_masks, plans, agreement)
        else:
            for variant in _list_cheaper_variants(manifest, full):
                runner.run(variant)
        return MaskEvaluationReport(_score_runs(runner.runs, plans, truth), agreement, threshold)


def _list_cheaper_variants(manifest: Manifest, full: Manifest) -> Iterator[Manifest]:
    spec = full.ensemble.spec
    if _find_transform(manifest.ensemble.spec, _CASCADE):
        yield manifest
    folds = len(spec.members)
    for count in sorted({folds, (folds + 1) // 2, 1}, reverse=True):
        fewer = update_spec(full, members=spec.members[:count])
        if count < folds:
            yield fewer
        if _find_transform(spec, _FLIPS):
            yield _remove_transform(fewer, _FLIPS)


def _calibrate_cascade(runner: _Runner, full: Manifest, masks: Masks, plans: Path, agreement: float) -> float | None:
    """Return the lowest threshold with which every case has this Dice against the full ensemble's mask."""
    transforms = list(full.ensemble.spec.transforms or ())
    position = _find_cascade_position(full.ensemble.spec)
    for threshold in _THRESHOLDS:
        cascade = _declare_cascade(plans, threshold)
        variant = update_spec(full, transforms=(*transforms[:position], cascade, *transforms[position:]))
        (comparisons,) = compare_masks(plans, [(masks.files, runner.run(variant).files)])
        if find_lowest_dice(comparisons) >= agreement:
            return threshold
    return None


def _find_cascade_position(spec: EnsembleSpec) -> int:
    types = [transform.type for transform in spec.transforms or ()]
    if _WINDOWS not in types:
        raise DataError(f"--agreement: a cascade needs patches, but the manifest has no transform {_WINDOWS}")
    return types.index(_WINDOWS) + 1


def _declare_cascade(plans: Path, threshold: float) -> TransformSpec:
    options: dict[str, object] = {"threshold": threshold}
    if read_model(plans).has_regions:
        options["activation"] = "Sigmoid"
    return TransformSpec(type=_CASCADE, options=options)


def _score_runs(runs: Sequence[_Run], plans: Path, truth: dict[str, Path] | None) -> list[VariantScores]:
    pairs = [(runs[0].masks.files, run.masks.files) for run in runs]
    if truth is not None:
        pairs += [(truth, run.masks.files) for run in runs]
    comparisons = compare_masks(plans, pairs)
    return [
        VariantScores(
            folds=len(run.spec.members),
            has_mirroring=_find_transform(run.spec, _FLIPS) is not None,
            cascade_threshold=_get_threshold(run.spec),
            seconds_per_case=run.masks.seconds_per_case,
            against_full=comparisons[index],
            against_labels=None if truth is None else comparisons[len(runs) + index],
        )
        for index, run in enumerate(runs)
    ]


def _remove_transform(manifest: Manifest, type_name: str) -> Manifest:
    transforms = manifest.ensemble.spec.transforms or ()
    return update_spec(manifest, transforms=tuple(spec for spec in transforms if spec.type != type_name))


def _find_transform(spec: EnsembleSpec, type_name: str) -> TransformSpec | None:
    return next((transform for transform in spec.transforms or () if transform.type == type_name), None)


def _get_threshold(spec: EnsembleSpec) -> float | None:
    cascade = _find_transform(spec, _CASCADE)
    return None if cascade is None else float((cascade.options or {})["threshold"])


def _describe_variant(spec: EnsembleSpec) -> str:
    description = "1 fold" if len(spec.members) == 1 else f"{len(spec.members)} folds"
    if _find_transform(spec, _FLIPS) is None:
        description += ", no mirroring"
    threshold = _get_threshold(spec)
    return description if threshold is None else f"{description}, cascade at {threshold:g}"


def write_patch_cascade(file: Path, spec: EnsembleSpec, report: MaskEvaluationReport) -> None:
    """Write the calibrated cascade into the manifest.

    Raises:
        DataError: No cascade reaches the Dice, or the manifest cannot be edited; it is unchanged.
    """
    if report.threshold is None:
        raise DataError(f"--write: {file} is unchanged, because no cascade reaches the Dice; lower --agreement")
    cascade = _declare_cascade(fetch_plans(spec), report.threshold)
    fields = cascade.model_dump(mode="json", by_alias=True)
    comment = f"from {report.cases:,} held-out cases, for a Dice of {report.agreement:g}"
    edit_manifest(
        file,
        lambda text: set_transform(text, fields, after=_WINDOWS, comment=comment),
        lambda edited: _find_transform(edited, _CASCADE) == cascade,
        f"add this transform after {_WINDOWS} by hand: {to_flow_yaml(fields)}",
    )
    note(f"wrote the cascade to {file}")
