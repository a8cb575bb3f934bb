"""Compares served masks with a folder of the user's own, which are named as `score` names its results."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from ensemble_runtime.checks.comparators import compare_labels
from ensemble_runtime.checks.comparison import Comparison
from ensemble_runtime.checks.tolerances import AFFINE_MILLIMETRES, MASK_FILES
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.expected.comparison import MissingResultError
from ensemblectl.checking.verify.rows import SelectedRows
from ensemblectl.clients.gateway.inference import predict
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.annotations import read_mask
from ensemblectl.data.file_layout import FileLayout, Item, Mask
from ensemblectl.data.items import find_layout
from ensemblectl.running.predict.run import show_row_progress
from ensemblectl.util.messages import format_names, note

_PHOTO_SUFFIXES = (".png", ".npy")
_WHITE = 255


def compare_with_masks(
    server: ServedModel, rows: SelectedRows, output: str, path: Path, tolerance: float | None
) -> Comparison:
    """Request one item's mask after the other. Its difference is a share of the foreground of the user's mask.

    `path` is a folder, or the mask of the only item.

    Raises:
        EnsembleError: A mask is missing or invalid, or a request failed.
    """
    layout = find_layout(server)
    suffixes = layout.suffixes if layout.decode_mask else _PHOTO_SUFFIXES
    folder = path / output if (path / output).is_dir() else path
    files = [path]
    if path.is_dir():
        files = [_find_mask_file(folder, item, position, suffixes) for position, item in enumerate(rows.items)]

    differences = []
    with show_row_progress() as on_progress:
        for position, file in enumerate(files):
            on_progress(position, len(files))
            expected = _read_mask(file, layout)
            inputs = {name: values[position : position + 1] for name, values in rows.inputs.items()}
            (result,) = predict(server, inputs, rows_per_request=1, parameters={}, outputs=[output]).outputs[output]
            served = layout.decode_mask(result) if layout.decode_mask else Mask(np.asarray(result))
            differences.append(_measure_difference(file, expected, served))

    if tolerance is None:
        tolerance = MASK_FILES.relative
    mismatched = rows.indices[np.array(differences) > tolerance]
    return Comparison(
        output=output,
        rows=len(files),
        tolerance=tolerance,
        largest_difference=max(differences),
        mismatched_rows=mismatched.tolist(),
        is_mismatch=bool(mismatched.size),
    )


def find_mask_output(server: ServedModel) -> str | None:
    """Return the first output that is a mask of labels."""
    layout = find_layout(server)
    for name in server.default_outputs:
        spec = server.outputs[name]
        is_label_map = len(spec.shape) >= 2 and not spec.datatype.fractions
        is_mask = name in server.file_outputs if layout.decode_mask else is_label_map
        if is_mask:
            return name
    return None


def _find_mask_file(folder: Path, item: Item, position: int, suffixes: Sequence[str]) -> Path:
    names = [item.stem + suffix for suffix in suffixes]
    existing = [name for name in names if (folder / name).is_file()]
    if len(existing) != 1:
        raise MissingResultError(
            f"--expected: got {len(existing)} masks for {item.name} in {folder}, expected one of {format_names(names)}",
            position,
        )
    return folder / existing[0]


def _read_mask(file: Path, layout: FileLayout) -> Mask:
    if layout.decode_mask is None:
        return Mask(read_mask(file, "--expected"))
    try:
        return layout.decode_mask(file.read_bytes())
    except (OSError, ValueError) as error:
        raise DataError(f"--expected: {file}: {error}") from error


def _measure_difference(file: Path, expected: Mask, served: Mask) -> float:
    expected_labels = expected.labels.squeeze()
    served_labels = served.labels.squeeze()
    if expected_labels.shape != served_labels.shape:
        note(f"--expected: {file} has the shape {expected_labels.shape}, and the served mask {served_labels.shape}")
        return np.inf
    if not _have_equal_geometry(expected, served):
        note(f"--expected: {file} has another spacing, origin or orientation than the served mask")
        return np.inf
    # Binary masks are often saved in black and white.
    if served_labels.max() <= 1 and np.isin(expected_labels, (0, _WHITE)).all():
        expected_labels = expected_labels != 0
    return float(compare_labels(expected_labels[np.newaxis], served_labels[np.newaxis], of_foreground=True)[0])


def _have_equal_geometry(first: Mask, second: Mask) -> bool:
    if first.affine is None or second.affine is None:
        return True
    return bool(np.allclose(first.affine, second.affine, rtol=0, atol=AFFINE_MILLIMETRES))
