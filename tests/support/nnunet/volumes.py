"""Writes and reads plain NIfTI-1 files without nnU-Net's libraries, and draws scans like the training script's."""

from __future__ import annotations

import gzip
import struct
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

Spacing = float | Sequence[float]
"""For all axes, or in the order z, y, x."""
HEADER_BYTES = 352
_DATATYPES = {2: "u1", 4: "i2", 16: "f4", 64: "f8", 512: "u2"}


def encode_header(size: Sequence[int], dtype: str = "i2", spacing: Spacing = 1.0, order: str = "<") -> bytes:
    """Return the header for voxels along x, y, z and any further axes."""
    header = bytearray(HEADER_BYTES)
    code = next(code for code, name in _DATATYPES.items() if name == dtype)
    struct.pack_into(f"{order}i", header, 0, 348)
    struct.pack_into(f"{order}8h", header, 40, len(size), *size, *[1] * (7 - len(size)))
    struct.pack_into(f"{order}2h", header, 70, code, 8 * np.dtype(dtype).itemsize)
    struct.pack_into(f"{order}8f", header, 76, 1, *np.broadcast_to(spacing, 3)[::-1], 1, 1, 1, 1)
    struct.pack_into(f"{order}f", header, 108, HEADER_BYTES)
    struct.pack_into(f"{order}h", header, 252, 1)  # the quaternion, which is zero, gives the orientation
    header[344:348] = b"n+1\0"
    return bytes(header)


def encode_volume(voxels: np.ndarray, spacing: Spacing = 1.0) -> bytes:
    """Return a `.nii.gz` file for voxels in the order z, y, x."""
    header = encode_header(voxels.shape[::-1], voxels.dtype.str[1:], spacing)
    return gzip.compress(header + voxels.tobytes(), compresslevel=1)


@dataclass(frozen=True)
class Volume:
    voxels: np.ndarray
    """In the order z, y, x."""
    geometry: tuple[float, ...]
    """The header's size, spacing, quaternion and affine."""


def decode_volume(content: bytes) -> Volume:
    """Read a little-endian `.nii.gz` file."""
    raw = gzip.decompress(content)
    rank, *size = struct.unpack_from("<8h", raw, 40)
    (code,) = struct.unpack_from("<h", raw, 70)
    (offset,) = struct.unpack_from("<f", raw, 108)
    voxels = np.frombuffer(raw, _DATATYPES[code], offset=int(offset)).reshape(size[:rank][::-1])
    spacing = struct.unpack_from("<4f", raw, 76)
    orientation = struct.unpack_from("<2h18f", raw, 252)
    return Volume(voxels, (*size[:rank], *spacing, *orientation))


def draw_scan(size: Sequence[int], radius: float, seed: int) -> np.ndarray:
    """Return noise with one ball at a random place."""
    random = np.random.default_rng(seed)
    centre = random.uniform(radius, np.subtract(size, radius))
    axes = np.ogrid[tuple(slice(length) for length in size)]
    squared = sum((axis - middle).astype(np.float32) ** 2 for axis, middle in zip(axes, centre, strict=True))
    voxels = random.integers(40, 160, size, np.int16)
    voxels[squared < radius**2] += 200
    voxels[squared < (0.6 * radius) ** 2] += 200
    return voxels
