"""Compares the served masks of an nnU-Net ensemble with those of `nnUNetPredictor`."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.errors import ManifestError
from ensemble_runtime.integrations.nnunet.options import NnUNetOptions
from ensemble_runtime.integrations.nnunet.schema import MASK, name_member
from ensemblectl.checking.verify.commands import DeliberateDifference, MemberCheck, UnverifiedReason
from ensemblectl.checking.verify.served_items import ENSEMBLE, ServedItems
from ensemblectl.clients.host.client import RuntimeCommandError, run_runtime_command
from ensemblectl.data.file_layout import Item
from ensemblectl.integrations.nnunet.commands import PREDICT_MASKS, MaskComparison, ReferenceMask, ReferenceRequest
from ensemblectl.integrations.nnunet.masks import compare_masks, fetch_plans, get_file_ending, write_masks
from ensemblectl.util.messages import note_if_no_tty, progress

_VOXELS_PER_TOLERANCE = 0.1
"""The share of voxels that may differ, in units of the members' tolerance: 0.01% in FP32 on a CPU. It is not zero,
because rounding can move a voxel on the border between two labels."""
_TOLERATED_VOXELS = 10
"""By default this many may differ in any scan. In a small one, that share is only a voxel or two."""
_DEFAULT_STEP = 0.5
_FP16_SUMS = (
    "nnU-Net adds up its logits in FP16, and the server in FP32, which changes voxels between labels and at the edges "
    "of a scan"
)
_MEMBER = re.compile(name_member(r"(\d+|all)"))


def check_masks(served: ServedItems) -> MemberCheck:
    """Compare each case's mask with nnU-Net's. The difference of a case is the share of its voxels that differ.

    Raises:
        EnsembleError: The manifest does not permit pickles, or a scan is invalid.
    """
    cases = served.rows.items
    plans = fetch_plans(served.spec)
    with tempfile.TemporaryDirectory(prefix="masks-") as scratch:
        request = _describe_reference(served.spec, plans, cases, Path(scratch))
        # The server goes first, because it rejects damaged scans, which nnU-Net would read.
        ending = get_file_ending(served.spec)
        masks = write_masks(served.server, cases, Path(scratch, "served"), ending, names_bad_case=False)
        try:
            return _compare_with_predictor(served, request, masks.files)
        except RuntimeCommandError as error:
            return MemberCheck(member=ENSEMBLE, reason=UnverifiedReason.REFERENCE_FAILED, cause=str(error))


def _compare_with_predictor(served: ServedItems, request: ReferenceRequest, masks: Mapping[str, Path]) -> MemberCheck:
    """Compare with nnU-Net's defaults. If that fails, remove the known differences, and compare again."""
    defaults = {"step_size": _DEFAULT_STEP, "use_mirroring": True, "sums_in_fp32": False}
    references = _predict_references(request.model_copy(update=defaults))
    default_check = _compare_cases(served, request.model, references, masks)
    if not default_check.is_mismatch:
        return default_check

    note_if_no_tty("the masks differ; checking whether nnU-Net's FP16 sums or the manifest's settings explain that")
    check = _compare_cases(served, request.model, _predict_references(request), masks)
    if check.is_mismatch:
        return check
    causes = []
    if references[0].is_mirrored and not request.use_mirroring:
        causes.append("the manifest has no Flips, and nnU-Net mirrors each patch")
    if request.step_size != _DEFAULT_STEP:
        causes.append(f"the windows overlap by {1 - request.step_size:g}, and nnU-Net's by {1 - _DEFAULT_STEP:g}")
    difference = DeliberateDifference(cause="; ".join([*causes, _FP16_SUMS]), comparison=default_check.comparisons[0])
    notes = [f"with nnU-Net's defaults, {line}" for line in default_check.notes]
    notes += [f"with FP32 sums and the manifest's settings, {line}" for line in check.notes]
    return check.model_copy(update={"deliberate_differences": (difference,), "notes": tuple(notes)})


def _compare_cases(
    served: ServedItems, plans: Path, references: Sequence[ReferenceMask], masks: Mapping[str, Path]
) -> MemberCheck:
    expected = {case: reference.mask for case, reference in zip(masks, references, strict=True)}
    (comparisons,) = compare_masks(plans, [(expected, masks)])
    rows = served.rows.indices.tolist()
    if served.requested_tolerance is not None:
        return summarize_masks(comparisons, rows, served.requested_tolerance)
    return summarize_masks(comparisons, rows, _VOXELS_PER_TOLERANCE * served.tolerance.relative, _TOLERATED_VOXELS)


def summarize_masks(
    comparisons: Mapping[str, MaskComparison], rows: Sequence[int], tolerance: float, tolerated_voxels: int = 0
) -> MemberCheck:
    """Return the result for the cases, which have these positions in the data."""
    shares = []
    mismatched_rows = []
    notes = []
    for row, (case, found) in zip(rows, comparisons.items(), strict=True):
        share = found.differing_voxels / found.voxels
        shares.append(share)
        has_other_voxels = share > tolerance and found.differing_voxels > tolerated_voxels
        if has_other_voxels or not found.has_equal_geometry:
            mismatched_rows.append(row)
            geometry = "" if found.has_equal_geometry else ", and so does the geometry"
            notes.append(f"{case}: {found.differing_voxels:,} of {found.voxels:,} voxels differ{geometry}")

    differing = sum(found.differing_voxels for found in comparisons.values())
    total = sum(found.voxels for found in comparisons.values())
    notes.append(f"{total - differing:,} of {total:,} voxels are equal")
    comparison = Comparison(
        output=MASK,
        rows=len(rows),
        tolerance=tolerance,
        largest_difference=max(shares),
        mismatched_rows=tuple(mismatched_rows),
        is_mismatch=bool(mismatched_rows),
    )
    cause = "the transforms, the rule or the folds' files have changed since `init`" if mismatched_rows else None
    return MemberCheck(
        member=ENSEMBLE, library="nnUNetPredictor", comparisons=(comparison,), cause=cause, notes=tuple(notes)
    )


def _describe_reference(spec: EnsembleSpec, plans: Path, cases: Sequence[Item], destination: Path) -> ReferenceRequest:
    """Return the settings with which nnU-Net does what the manifest says."""
    transforms = {transform.type: transform for transform in spec.transforms or ()}
    if not transforms[NnUNetOptions.type_name].allow_pickle:
        raise ManifestError(
            "transforms[0].allowPickle: nnUNetPredictor loads the checkpoints, which can run code; if you trust them, "
            "set it to true"
        )
    folds = []
    for member in spec.members:
        match = _MEMBER.fullmatch(member.name)
        if match is None:
            raise ManifestError(f"member '{member.name}': its fold is unknown; name it like fold-0")
        folds.append(match[1])
    options = {name: transform.parse_options().model_dump() for name, transform in transforms.items()}
    return ReferenceRequest(
        model=plans,
        folds=tuple(folds),
        step_size=1 - options.get("SlidingWindows", {}).get("overlap", 0.5),
        use_mirroring="Flips" in options,
        use_postprocessing=options[NnUNetOptions.type_name]["postprocessing"],
        cases=tuple(tuple(Path(file.path) for file in case.files) for case in cases),
        destination=destination,
        sums_in_fp32=True,
    )


def _predict_references(request: ReferenceRequest) -> list[ReferenceMask]:
    note_if_no_tty(f"predicting {len(request.cases)} cases with nnUNetPredictor, on CPU")
    masks = []
    with progress() as bar:
        task = bar.add_task("nnUNetPredictor", total=len(request.cases), detail="")
        for record in run_runtime_command(PREDICT_MASKS, request):
            masks.append(record)
            bar.update(task, advance=1)
    return masks
