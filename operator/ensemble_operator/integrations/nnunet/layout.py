"""Groups NIfTI files into cases by nnU-Net's file names: `CASE_0000.nii.gz` is the first channel of `CASE`."""

from __future__ import annotations

import gzip
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np

from ensemble_operator.data.file_layout import FileLayout, Item, Mask
from ensemble_operator.data.listing import DataFile
from ensemble_operator.messages import format_names
from ensemble_runtime.errors import DataError
from ensemble_runtime.integrations.nnunet.nifti import check_nifti, is_compressed
from ensemble_runtime.integrations.nnunet.options import MAX_VOXELS
from ensemble_runtime.integrations.nnunet.schema import FILE_ENDINGS
from ensemble_runtime.util.installation import suggest_packages

_FILE_NAME = re.compile(r"(?P<case>.+?)(_(?P<channel>\d{4}))?\.nii(\.gz)?", re.IGNORECASE | re.DOTALL)


def group_cases(files: Sequence[DataFile], channels: int) -> list[Item]:
    """Return one item for each case. With one channel, the suffix `_0000` is optional.

    Raises:
        DataError: A file is not named like a scan, or a case lacks a channel, has too many, or has one twice.
    """
    cases: dict[str, dict[int, DataFile]] = {}
    for file in files:
        match = _FILE_NAME.fullmatch(file.name)
        if match is None:
            raise DataError(f"--data: got {file.name}, expected scans that are named like CASE_0000.nii.gz")
        channel = int(match["channel"] or 0)
        case = cases.setdefault(match["case"], {})
        if channel in case:
            raise DataError(f"--data: {case[channel].name} and {file.name} are the same channel; remove one")
        case[channel] = file

    for name, case in cases.items():
        if sorted(case) != list(range(channels)):
            found = format_names(file.name for file in case.values())
            expected = format_names(f"{name}_{channel:04}" for channel in range(channels))
            raise DataError(
                f"--data: got {found}, expected one file for each of the model's channels: {expected}; add or rename "
                "the files"
            )
    return [Item(name, name, tuple(case[channel] for channel in range(channels))) for name, case in cases.items()]


def decode_mask(content: bytes) -> Mask:
    """Read the content of a NIfTI file; see `FileLayout.decode_mask`."""
    header = check_nifti(content, MAX_VOXELS)
    try:
        import nibabel
    except ImportError:
        raise DataError(f"--expected: reading NIfTI files requires nibabel; {suggest_packages('nibabel')}") from None
    try:
        image = nibabel.Nifti1Image.from_bytes(gzip.decompress(content) if is_compressed(content) else content)
    except nibabel.spatialimages.HeaderDataError as error:
        raise ValueError(str(error)) from error
    return Mask(np.asarray(image.dataobj).reshape(header.size), image.affine)


SCAN_LAYOUT = FileLayout(
    suffixes=FILE_ENDINGS,
    group=group_cases,
    result_suffixes={"application/gzip": ".nii.gz", "application/octet-stream": ".nii", "application/zip": ".npz"},
    decode_mask=decode_mask,
)


def find_labels(folder: Path, cases: Iterable[str]) -> dict[str, Path]:
    """Return the mask of each case, which is named `CASE.nii.gz` or `CASE.nii`.

    Raises:
        DataError: A case has none.
    """
    masks = {}
    for case in cases:
        candidates = [folder / f"{case}{ending}" for ending in FILE_ENDINGS]
        found = [path for path in candidates if path.is_file()]
        if not found:
            raise DataError(f"--labels: {candidates[0]} is missing; expected a folder with a mask for each case")
        masks[case] = found[0]
    return masks
