"""Decodes a mask in any of the formats, to compare it with another. Each library is imported only for its formats."""

from __future__ import annotations

import gzip
import io
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.integrations.nnunet.formats import IMAGE_ENDINGS, check_self_contained, detect_ending
from ensemble_runtime.integrations.nnunet.nifti import check_nifti, is_compressed
from ensemble_runtime.integrations.nnunet.options import MAX_VOXELS

DecodedMask = tuple[NDArray[Any], NDArray[Any] | None]
"""The labels, and the matrix that maps their indices to millimetres if the format has one."""


def decode_mask_file(content: bytes) -> DecodedMask:
    """Decode the content of a file.

    Raises:
        ValueError: It is not a valid mask.
        ImportError: The library for its format is missing.
    """
    ending = detect_ending(content)
    if ending is None:
        return _decode_nifti(content)
    check_self_contained(content, ending)
    if ending in IMAGE_ENDINGS:
        return _decode_image(content)
    return _decode_with_itk(content, ending)


def _decode_nifti(content: bytes) -> DecodedMask:
    header = check_nifti(content, MAX_VOXELS)
    import nibabel

    try:
        image = nibabel.Nifti1Image.from_bytes(gzip.decompress(content) if is_compressed(content) else content)
    except nibabel.spatialimages.HeaderDataError as error:
        raise ValueError(str(error)) from error
    return np.asarray(image.dataobj).reshape(header.size), image.affine


def _decode_image(content: bytes) -> DecodedMask:
    from PIL import Image

    try:
        with Image.open(io.BytesIO(content)) as image:
            return np.asarray(image), None
    except (OSError, Image.DecompressionBombError) as error:
        raise ValueError(str(error)) from error


def _decode_with_itk(content: bytes, ending: str) -> DecodedMask:
    import SimpleITK

    with tempfile.TemporaryDirectory(prefix="mask-") as folder:
        path = Path(folder, "mask" + ending)
        path.write_bytes(content)
        try:
            image = SimpleITK.ReadImage(str(path))
        except RuntimeError as error:
            raise ValueError(f"the {ending} file is damaged") from error
    rank = image.GetDimension()
    affine = np.eye(rank + 1)
    affine[:rank, :rank] = np.reshape(image.GetDirection(), (rank, rank)) * image.GetSpacing()
    affine[:rank, rank] = image.GetOrigin()
    affine[:2] *= -1  # ITK's x and y point the other way than NIfTI's
    return SimpleITK.GetArrayFromImage(image).T, affine
