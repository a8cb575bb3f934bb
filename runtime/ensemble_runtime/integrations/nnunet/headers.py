"""Reads the size and spacing of a scan without its voxels, with the library that nnU-Net's reader uses for them."""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import nibabel
import numpy as np
import SimpleITK
import tifffile
from PIL import Image

from ensemble_runtime.integrations.nnunet.formats import find_metaimage_voxels
from ensemble_runtime.programs.transforms.base import Array

_SLICE_SPACING = 999
"""nnU-Net treats a 2-D image as one slice that is this many times as thick as a pixel is wide."""
_GIPL_HEADER_BYTES = 256
_COMPRESSED_METAIMAGE = re.compile(rb"CompressedData *= *[Tt1]")
_CHUNK_BYTES = 2**14
"""zlib expands a chunk at most about a thousand times."""


@dataclass(frozen=True)
class ScanHeader:
    """The geometry that nnU-Net's reader will return for a file. The axes are z, y and x."""

    size: tuple[int, ...]
    spacing: tuple[float, ...]
    channels: int = 1


def read_header(path: Path, reader: str) -> ScanHeader:
    """Return the header of a file for one of `formats.READER_ENDINGS`. The libraries raise arbitrary exceptions."""
    if reader == "NaturalImage2DIO":
        return _read_image_header(path)
    is_reoriented = reader.endswith("WithReorient")
    if reader.startswith("Nibabel"):
        image = nibabel.load(path)
        affine = image.affine if is_reoriented else None
        return _describe_volume(image.shape, image.header.get_zooms(), affine)

    information = _read_itk_information(path)
    affine = None
    if is_reoriented and information.GetDimension() == 3:
        affine = nibabel.affines.from_matvec(np.reshape(information.GetDirection(), (3, 3)))
    components = information.GetNumberOfComponents()
    return _describe_volume(information.GetSize(), information.GetSpacing(), affine, components)


def _read_itk_information(path: Path) -> SimpleITK.ImageFileReader:
    information = SimpleITK.ImageFileReader()
    information.SetFileName(str(path))
    information.ReadImageInformation()
    return information


def _describe_volume(
    size: Sequence[int], spacing: Sequence[float], affine: Array | None, components: int = 1
) -> ScanHeader:
    """Convert from the axes x, y, z of a file. With an affine, they are first sorted by their anatomical direction."""
    channels = components * math.prod(size[3:])
    steps = [abs(float(step)) for step in spacing[:3]]
    if len(size) == 2:
        return ScanHeader((1, size[1], size[0]), (_SLICE_SPACING * max(steps), steps[1], steps[0]), channels)
    axes = [0, 1, 2] if affine is None else np.argsort(nibabel.io_orientation(affine)[:, 0]).tolist()
    axes.reverse()
    return ScanHeader(tuple(size[axis] for axis in axes), tuple(steps[axis] for axis in axes), channels)


def _read_image_header(path: Path) -> ScanHeader:
    if path.suffix == ".tif":
        with tifffile.TiffFile(path) as file:
            shape = file.series[0].shape
        if len(shape) == 3 and shape[0] in (3, 4) and shape[2] not in (3, 4):  # scikit-image moves such planes last
            shape = (*shape[1:], shape[0])
        height, width, *others = shape
        channels = math.prod(others)
    else:
        with Image.open(path) as image:
            width, height = image.size
            mode = image.palette.mode if image.mode == "P" and image.palette else image.mode
            channels = Image.getmodebands(mode) * getattr(image, "n_frames", 1)
    return ScanHeader((1, height, width), (_SLICE_SPACING, 1, 1), channels)


def is_truncated(path: Path) -> bool:
    """Return whether a GIPL or MetaImage file lacks voxels, which ITK would not report. It needs little memory."""
    if path.suffix not in (".gipl", ".mha"):
        return False
    information = _read_itk_information(path)
    voxel_bytes = SimpleITK.Image([1, 1], information.GetPixelID()).GetSizeOfPixelComponent()
    expected: int = math.prod(information.GetSize()) * voxel_bytes
    if path.suffix == ".gipl":
        return path.stat().st_size < _GIPL_HEADER_BYTES + expected

    content = path.read_bytes()
    start = find_metaimage_voxels(content)
    if not _COMPRESSED_METAIMAGE.search(content, 0, start):
        return len(content) - start < expected
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # zlib or gzip
    found = 0
    for position in range(start, len(content), _CHUNK_BYTES):
        found += len(stream.decompress(content[position : position + _CHUNK_BYTES]))
        if found > expected or stream.eof:
            break
    return found < expected
