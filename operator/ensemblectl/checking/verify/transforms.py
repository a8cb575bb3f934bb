"""The checks that an ensemble with transforms needs: that items get results, and of the members on their rows."""

from __future__ import annotations

import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.checks.samples import Samples
from ensemble_runtime.util.npz import write_npz
from ensemblectl.checking.verify.commands import MemberCheck
from ensemblectl.checking.verify.members import check_members, remove_transforms, serve_rows, start_server
from ensemblectl.checking.verify.photos.check import PhotoChecker, merge_checks
from ensemblectl.checking.verify.rows import RowSource
from ensemblectl.checking.verify.served_items import ServedItems
from ensemblectl.checking.verify.stored.recorded_requests import record_requests
from ensemblectl.checking.verify.stored.samples import record_samples
from ensemblectl.clients.gateway.inference import RequestSender, is_ragged, split_rows
from ensemblectl.data.inputs import DataOptions
from ensemblectl.data.item_rows import ItemRows, split_items
from ensemblectl.running.predict.run import show_row_progress
from ensemblectl.util.messages import format_names

TRANSFORMS = "(transforms)"
_MAX_ROW_BYTES = 2**27
_MAX_OUTPUT_BYTES = 2**30
"""Every member's outputs for all rows are in memory at once."""
_ROWS_PER_REQUEST = 256


def report_unverified_transforms(served: ServedItems) -> MemberCheck:
    """Check that every item gets a result, and return the report that nothing confirms these results.

    Raises:
        EnsembleError: An item is bad, or a transform or a member fails.
    """
    inputs = served.rows.inputs
    parts = split_rows(served.server, inputs, len(served.rows.indices), _ROWS_PER_REQUEST, 1)
    with show_row_progress() as on_progress:
        RequestSender(served.server, inputs, {}, on_progress=on_progress).send(parts, lambda index, result: None)
    names = format_names(dict.fromkeys(served.server.transforms))
    return MemberCheck(member=TRANSFORMS, cause=f"only the server can run {names}")


def check_members_on_rows(
    manifest: Manifest,
    served: ServedItems,
    tolerance: float | None,
    *,
    compare: bool,
    record: bool,
    record_items: bool,
    photos: PhotoChecker | None = None,
) -> tuple[list[MemberCheck], Samples | None]:
    """Serve the ensemble without its transforms on the rows that these make of the items.

    Args:
        tolerance: Replaces the tolerances that follow from the precisions.
        compare: Whether to compare each member with its library.
        record: Whether to record samples for the self-check of replicas.
        record_items: Whether those samples also get whole items, for the check of the transforms.
        photos: Replaces the comparison for the members whose library reads the files itself.
    """
    spec = manifest.ensemble.spec
    manifest = remove_transforms(manifest)
    with tempfile.TemporaryDirectory(prefix="ensemblectl-") as folder, start_server(manifest) as server:
        on_photos = photos.check_items(served, server, _MAX_ROW_BYTES) if photos else []
        compare = compare and len(on_photos) < len(served.spec.members)
        if not compare and not record:
            return on_photos, None
        max_bytes = _limit_input_bytes(served.spec)
        rows = _keep_commonest_shape(split_items(served.spec, served.rows.inputs, max_bytes=max_bytes))
        source = RowSource(Path(folder, "rows.npz"), DataOptions(), len(rows.items), is_generated=True)
        write_npz(source.path, rows.inputs)
        served_rows = serve_rows(server, source)
        checks = check_members(served_rows, source, tolerance) if compare else []
        numbers = served.rows.indices[rows.items].tolist()
        checks = merge_checks(on_photos, [_renumber_rows(check, numbers) for check in checks])
        if not record:
            return checks, None
        recorded = record_requests(spec, server.model, served.rows.inputs) if record_items else None
        samples = record_samples(manifest, server, served_rows)
    if recorded is None:
        return checks, samples
    return checks, replace(samples, requests=recorded.requests, provenance=recorded.provenance)


def _limit_input_bytes(spec: EnsembleSpec) -> int:
    """Return the size of the rows to check. The logits of a 3-D patch can be a hundred times as large as the patch."""
    if not all(tensor.fixed for tensor in (*spec.inputs, *spec.outputs)):
        return _MAX_ROW_BYTES
    output_bytes = len(spec.members) * sum(tensor.row_bytes for tensor in spec.outputs)
    rows = max(1, _MAX_OUTPUT_BYTES // output_bytes)
    return min(_MAX_ROW_BYTES, rows * spec.row_bytes)


def _keep_commonest_shape(rows: ItemRows) -> ItemRows:
    """Return the rows that fit into one array for each input, as the libraries read them."""
    ragged = [values for values in rows.inputs.values() if is_ragged(values)]
    if not ragged:
        return rows
    shapes = [tuple(values[row].shape for values in ragged) for row in range(len(rows.items))]
    ((commonest, _),) = Counter(shapes).most_common(1)
    kept = np.flatnonzero([shape == commonest for shape in shapes])
    return ItemRows({name: np.stack(list(values[kept])) for name, values in rows.inputs.items()}, rows.items[kept])


def _renumber_rows(check: MemberCheck, numbers: list[int]) -> MemberCheck:
    """Name each row by the position of its item in the user's data."""
    comparisons = []
    for comparison in check.comparisons:
        mismatched = tuple(numbers[row] for row in comparison.mismatched_rows)
        changed = tuple(numbers[row] for row in comparison.changed_class_rows)
        comparisons.append(comparison.model_copy(update={"mismatched_rows": mismatched, "changed_class_rows": changed}))
    rejected = tuple(entry.model_copy(update={"row": numbers[entry.row]}) for entry in check.rejected_rows)
    return check.model_copy(update={"comparisons": tuple(comparisons), "rejected_rows": rejected})
