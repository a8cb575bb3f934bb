"""Compares the results for JPEG files that are decoded at a reduced size with those of full decoding."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from io import BytesIO

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest, update_spec
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.tolerances import Tolerance, get_tolerance
from ensemble_runtime.config import Precision
from ensemble_runtime.config.transforms.photo import PhotoOptions, set_reduced_decoding
from ensemble_runtime.config.transforms.spec import derive_signatures
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.util.images.image_files import open_image
from ensemblectl.checking.verify.commands import DeliberateDifference, MemberCheck
from ensemblectl.checking.verify.item_results import compare_servers
from ensemblectl.checking.verify.members import start_server
from ensemblectl.checking.verify.report import VerificationReport
from ensemblectl.checking.verify.rows import RowSource, SelectedRows, select_rows, take_rows
from ensemblectl.clients.gateway.server import ServedModel, describe_model
from ensemblectl.data.items import ConvertedImage
from ensemblectl.util.messages import detail, note, note_if_no_tty

_NAME = "(JPEG decoding)"
_CAUSE = "large JPEGs are decoded at a reduced size; set `reducedDecoding: false` in the options of Photo"
_NO_EVIDENCE = "--data has no JPEG file that is large enough to be reduced; add some of the largest that you expect"

CompareWithExpected = Callable[[ServedModel, SelectedRows], list[Comparison]]


def check_reduced_decoding(
    manifest: Manifest, server: ServedModel, rows: SelectedRows, tolerance: float | None
) -> list[MemberCheck]:
    """Return the comparison for a running ensemble, or nothing if it decodes all files in full.

    Raises:
        EnsembleError: The reference does not start, or a photo is bad.
    """
    spec = manifest.ensemble.spec
    if not _is_enabled(spec):
        return []
    positions = _find_reduced_items(spec, rows)
    if not len(positions):
        return [MemberCheck(member=_NAME, cause=_NO_EVIDENCE)]
    return [_compare_with_full_decoding(manifest, server, rows, positions, tolerance)]


def compare_full_decoding(
    report: VerificationReport, manifest: Manifest, rows: SelectedRows, compare: CompareWithExpected
) -> VerificationReport:
    """Accept a mismatch with `--expected` that full decoding removes. `check_reduced_decoding` limits its size."""
    spec = manifest.ensemble.spec
    if not _list_mismatches(report) or not _is_enabled(spec) or not len(_find_reduced_items(spec, rows)):
        return report
    note_if_no_tty("comparing with --expected again, with full decoding")
    with start_server(_with_reduced_decoding(manifest, is_enabled=False)) as server:
        return _attribute_to_decoding(report, compare(server.model, rows))


def compare_decoded_files(
    report: VerificationReport, server: ServedModel, rows: SelectedRows, compare: CompareWithExpected
) -> VerificationReport:
    """Do the same for a running ensemble, whose options are unknown. It receives the files that differ as PNGs."""
    mismatches = _list_mismatches(report)
    takes_photos = bool(rows.items) and list(server.transforms[:1]) == [PhotoOptions.type_name]
    if not mismatches or not takes_photos:
        return report
    note_if_no_tty("comparing with --expected again, with full decoding")
    try:
        differing = {row for comparison in mismatches for row in comparison.mismatched_rows}
        explained = _attribute_to_decoding(report, compare(server, _convert_to_png(server, rows, differing)))
    except EnsembleError as error:  # a PNG may exceed the server's size limit
        note(f"cannot determine whether reduced decoding causes the mismatch: {error}")
        return report
    largest = max(comparison.largest_difference for comparison in mismatches)
    if explained.expected_differences and largest > get_tolerance(Precision.FP16).relative:
        return replace(report, expected_cause=_CAUSE)
    return explained


def _list_mismatches(report: VerificationReport) -> list[Comparison]:
    return [comparison for comparison in report.expected if comparison.is_mismatch]


def _attribute_to_decoding(report: VerificationReport, in_full: list[Comparison]) -> VerificationReport:
    if any(comparison.is_mismatch for comparison in in_full):
        return report
    differences = [DeliberateDifference(cause=_CAUSE, comparison=comparison) for comparison in _list_mismatches(report)]
    return replace(report, expected=in_full, expected_differences=differences)


def _convert_to_png(server: ServedModel, rows: SelectedRows, chosen: set[int]) -> SelectedRows:
    name = server.inputs[0].name
    converted = rows.inputs[name].copy()
    for position in np.flatnonzero(np.isin(rows.indices, list(chosen))).tolist():
        converted[position] = ConvertedImage(rows.items[position].files[0], server.max_body_bytes)
    return replace(rows, inputs={**rows.inputs, name: converted})


def try_reduced_decoding(manifest: Manifest, source: RowSource) -> bool:
    """Return whether `verify` would pass on this data with reduced decoding turned on, and log the reason."""
    manifest = _with_reduced_decoding(manifest, is_enabled=True)
    spec = manifest.ensemble.spec
    try:
        rows = select_rows(source, describe_model(manifest.ensemble.metadata.name, spec))
        positions = _find_reduced_items(spec, rows)
        if not len(positions):
            detail(f"JPEGs are decoded in full: {_NO_EVIDENCE}")
            return False
        with start_server(manifest) as server:
            check = _compare_with_full_decoding(manifest, server.model, rows, positions, None)
    except EnsembleError as error:  # the manifest may be for another machine
        note(f"JPEGs are decoded in full, because reduced decoding could not be compared: {error}")
        return False
    largest = max(comparison.largest_difference for comparison in check.comparisons)
    evidence = f"largest difference {largest:.2g} on {len(positions):,} of the files"
    if check.is_mismatch:
        detail(f"JPEGs are decoded in full, because reduced decoding exceeds the tolerance; {evidence}")
    else:
        note(f"large JPEGs are decoded at a reduced size, which stays within the tolerance; {evidence}")
    return not check.is_mismatch


def _find_reduced_items(spec: EnsembleSpec, rows: SelectedRows) -> NDArray[np.intp]:
    """Return the positions of the files that reduced decoding changes. The others would pass any comparison."""
    assert spec.transforms
    photo = spec.transforms[0].parse_options()
    if not isinstance(photo, PhotoOptions):  # another transform extracts the photos, so any item may hold one
        return np.arange(len(rows.indices))
    parts = derive_signatures(spec)[1]
    is_reduced = []
    for item in rows.items:
        with open_image(BytesIO(item.files[0].read()), item.name) as file:
            is_reduced.append(photo.find_reduced_size(file, parts) is not None)
    return np.flatnonzero(is_reduced)


def _compare_with_full_decoding(
    manifest: Manifest, server: ServedModel, rows: SelectedRows, positions: NDArray[np.intp], tolerance: float | None
) -> MemberCheck:
    note_if_no_tty(f"comparing {len(positions):,} JPEG files with their full decoding")
    # Decoding at a reduced size changes the pixels about as much as 16 bits change the activations.
    allowed = get_tolerance(Precision.FP16) if tolerance is None else Tolerance(tolerance)
    inputs = take_rows(rows.inputs, positions)
    with start_server(_with_reduced_decoding(manifest, is_enabled=False)) as reference:
        comparisons = compare_servers(server, reference.model, inputs, rows.indices[positions], allowed)
    check = MemberCheck(member=_NAME, library="full decoding", comparisons=comparisons)
    if check.is_mismatch:
        return check.model_copy(update={"cause": _CAUSE})
    largest = max(comparison.largest_difference for comparison in comparisons)
    size = f"reduced decoding changes the results by up to {largest:.2g}, which the members' lines do not include"
    return check.model_copy(update={"notes": (size,)})


def _is_enabled(spec: EnsembleSpec) -> bool:
    options = [transform.parse_options() for transform in spec.transforms or ()]
    return any(isinstance(each, PhotoOptions) and each.reduced_decoding for each in options)


def _with_reduced_decoding(manifest: Manifest, *, is_enabled: bool) -> Manifest:
    transforms = set_reduced_decoding(manifest.ensemble.spec.transforms or (), is_enabled=is_enabled)
    return update_spec(manifest, transforms=transforms)
