"""Compares the results for JPEG files that are decoded at a reduced size with those of full decoding."""

from __future__ import annotations

from io import BytesIO

import numpy as np
from numpy.typing import NDArray

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_operator.client.server import ServedModel, describe_model
from ensemble_operator.messages import note, note_if_no_tty
from ensemble_operator.verification.item_results import compare_servers
from ensemble_operator.verification.members import start_server
from ensemble_operator.verification.rows import RowSource, SelectedRows, select_rows, take_rows
from ensemble_operator.verification.transforms import update_spec
from ensemble_runtime.commands.library_check import MemberCheck
from ensemble_runtime.config import Precision
from ensemble_runtime.config.tolerances import Tolerance, get_tolerance
from ensemble_runtime.config.transforms.photo import PhotoOptions, set_reduced_decoding
from ensemble_runtime.config.transforms.spec import derive_signatures
from ensemble_runtime.errors import EnsembleError
from ensemble_runtime.vision.image_files import open_image

_NAME = "(JPEG decoding)"
_CAUSE = "large JPEGs are decoded at a reduced size; set `reducedDecoding: false` in the options of Photo"
_NO_EVIDENCE = "--data has no JPEG file that is large enough to be reduced; add some of the largest that you expect"


def check_reduced_decoding(
    manifest: Manifest, server: ServedModel, rows: SelectedRows, tolerance: float | None
) -> list[MemberCheck]:
    """Return the comparison for a running ensemble, or nothing if it decodes all files in full.

    Raises:
        EnsembleError: The reference does not start, or a photo is bad.
    """
    spec = manifest.ensemble.spec
    options = [transform.parse_options() for transform in spec.transforms or ()]
    if not any(isinstance(each, PhotoOptions) and each.reduced_decoding for each in options):
        return []
    positions = _find_reduced_items(spec, rows)
    if not len(positions):
        return [MemberCheck(member=_NAME, cause=_NO_EVIDENCE)]
    return [_compare_with_full_decoding(manifest, server, rows, positions, tolerance)]


def try_reduced_decoding(manifest: Manifest, source: RowSource) -> bool:
    """Return whether `verify` would pass on this data with reduced decoding turned on, and log the reason."""
    manifest = _with_reduced_decoding(manifest, is_enabled=True)
    spec = manifest.ensemble.spec
    try:
        rows = select_rows(source, describe_model(manifest.ensemble.metadata.name, spec))
        positions = _find_reduced_items(spec, rows)
        if not len(positions):
            note(f"JPEGs are decoded in full: {_NO_EVIDENCE}")
            return False
        with start_server(manifest) as server:
            check = _compare_with_full_decoding(manifest, server.model, rows, positions, None)
    except EnsembleError as error:  # the manifest may be for another machine
        note(f"JPEGs are decoded in full, because reduced decoding was not verified: {error}")
        return False
    largest = max(comparison.largest_difference for comparison in check.comparisons)
    evidence = f"largest difference {largest:.2g} on {len(positions):,} of the files"
    if check.is_mismatch:
        note(f"JPEGs are decoded in full, because reduced decoding exceeds the tolerance; {evidence}")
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
    cause = _CAUSE if any(comparison.is_mismatch for comparison in comparisons) else None
    return MemberCheck(member=_NAME, library="full decoding", comparisons=comparisons, cause=cause)


def _with_reduced_decoding(manifest: Manifest, *, is_enabled: bool) -> Manifest:
    transforms = set_reduced_decoding(manifest.ensemble.spec.transforms or (), is_enabled=is_enabled)
    return update_spec(manifest, transforms=transforms)
