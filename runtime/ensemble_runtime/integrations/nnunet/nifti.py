"""Checks an untrusted NIfTI file before a library reads it.

ITK allocates what the header claims, and fills the voxels that a truncated file lacks with zeros. It also replaces NaN
and infinite voxels with zeros, so they cannot be detected in the array that it returns.
"""

from __future__ import annotations

import gzip
import io
import math
import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import BinaryIO

import numpy as np

_HEADER_BYTES = 348
_NIFTI2_HEADER_BYTES = 540
_MAX_EXTRA_BYTES = 2**24
"""The limit on header extensions, and on bytes after the last voxel."""
_CHUNK_BYTES = 2**20
_VOXEL_BYTES = {2: 1, 4: 2, 8: 4, 16: 4, 64: 8, 256: 1, 512: 2, 768: 4, 1024: 8, 1280: 8}
"""By NIfTI's code of each integer and floating-point type."""
_FLOAT_DTYPES = {16: "f4", 64: "f8"}


class InvalidNiftiError(ValueError):
    """The bytes are not one complete volume within the limits."""


@dataclass(frozen=True)
class NiftiHeader:
    """What a header says about its file."""

    size: tuple[int, ...]
    """Voxels along x, y and, for a volume, z."""
    total_bytes: int
    """The uncompressed length of the file."""
    voxel_offset: int
    """The position of the first voxel in the uncompressed file."""
    float_dtype: str | None
    """NumPy's type of the voxels with their byte order, such as `<f4`. It is None for integers."""


def is_compressed(content: bytes | memoryview) -> bool:
    """Return whether a file begins like a gzip stream."""
    return content[:2] == b"\x1f\x8b"


def check_nifti_header(content: bytes, max_voxels: int) -> NiftiHeader:
    """Like `check_nifti`, but read only the header."""
    with _explain_stream_errors():
        return _parse_header(_open_stream(content).read(_HEADER_BYTES), max_voxels)


def check_nifti(content: bytes, max_voxels: int) -> NiftiHeader:
    """Return the header of a `.nii` or `.nii.gz` file that has all its voxels. It needs constant memory.

    Raises:
        InvalidNiftiError: The file is of another format, truncated or damaged, has several channels, or is too large.
    """
    header = check_nifti_header(content, max_voxels)
    with _explain_stream_errors():
        length = _count_bytes(_open_stream(content), header.total_bytes + _MAX_EXTRA_BYTES)

    if length < header.total_bytes:
        raise InvalidNiftiError(
            f"the file is truncated: got {length:,} bytes, expected {header.total_bytes:,}; copy or send it again"
        )
    if length > header.total_bytes + _MAX_EXTRA_BYTES:
        raise InvalidNiftiError(f"the file is far longer than the {header.total_bytes:,} bytes that its header states")
    return header


def has_finite_voxels(content: bytes, header: NiftiHeader) -> bool:
    """Return whether no stored voxel is NaN or infinite. It needs constant memory.

    Args:
        content: A file that `check_nifti` has accepted.
        header: The result of that check.
    """
    if header.float_dtype is None:
        return True
    stream = _open_stream(content)
    stream.seek(header.voxel_offset)
    for position in range(header.voxel_offset, header.total_bytes, _CHUNK_BYTES):
        chunk = stream.read(min(_CHUNK_BYTES, header.total_bytes - position))
        if not np.isfinite(np.frombuffer(chunk, header.float_dtype)).all():
            return False
    return True


def format_size(size: tuple[int, ...]) -> str:
    """Format a size as `512 x 512 x 300`."""
    return " x ".join(map(str, size))


@contextmanager
def _explain_stream_errors() -> Iterator[None]:
    try:
        yield
    except EOFError as error:
        raise InvalidNiftiError("the file is truncated; copy or send it again") from error
    except (gzip.BadGzipFile, zlib.error) as error:
        raise InvalidNiftiError(f"the file is damaged ({error}); copy or send it again") from error


def _open_stream(content: bytes) -> BinaryIO | gzip.GzipFile:
    """Return a stream of the uncompressed file."""
    stream = io.BytesIO(content)
    return gzip.GzipFile(fileobj=stream) if is_compressed(content) else stream


def _count_bytes(stream: BinaryIO | gzip.GzipFile, limit: int) -> int:
    """Read to the end, where gzip verifies its checksum, or until more than `limit` bytes have come."""
    count = 0
    while count <= limit:
        chunk = stream.read(_CHUNK_BYTES)
        if not chunk:
            break
        count += len(chunk)
    return count


def _parse_header(raw: bytes, max_voxels: int) -> NiftiHeader:
    order = _find_byte_order(raw)
    rank, *lengths = struct.unpack_from(f"{order}8h", raw, 40)
    (datatype,) = struct.unpack_from(f"{order}h", raw, 70)
    spacing = struct.unpack_from(f"{order}3f", raw, 80)
    (offset,) = struct.unpack_from(f"{order}f", raw, 108)

    if not 2 <= rank <= 7 or min(lengths[:rank]) < 1:
        raise InvalidNiftiError(f"dim: got {[rank, *lengths]}, expected 2 or 3 positive sizes")
    size = tuple(lengths[: min(rank, 3)])
    channels = math.prod(lengths[3:rank])
    if channels != 1:
        raise InvalidNiftiError(f"got {channels} channels in one file, expected 1; send each channel as its own file")
    if math.prod(size) > max_voxels:
        raise InvalidNiftiError(f"got {format_size(size)} voxels, expected at most {max_voxels:,}; raise `maxVoxels`")
    if datatype not in _VOXEL_BYTES:
        raise InvalidNiftiError(f"datatype: got code {datatype}, expected integers or floats")
    if not all(math.isfinite(step) and step != 0 for step in spacing[: len(size)]):
        raise InvalidNiftiError(f"pixdim: got {list(spacing)}, expected the spacing of the voxels")
    if not _HEADER_BYTES <= offset <= _MAX_EXTRA_BYTES:
        raise InvalidNiftiError(f"vox_offset: got {offset:g}, expected {_HEADER_BYTES} to {_MAX_EXTRA_BYTES:,}")
    return NiftiHeader(
        size=size,
        total_bytes=int(offset) + math.prod(size) * _VOXEL_BYTES[datatype],
        voxel_offset=int(offset),
        float_dtype=order + _FLOAT_DTYPES[datatype] if datatype in _FLOAT_DTYPES else None,
    )


def _find_byte_order(raw: bytes) -> str:
    """Return the `struct` prefix with which the header's first field is its own length."""
    for order in "<>":
        if raw.startswith(struct.pack(f"{order}i", _NIFTI2_HEADER_BYTES)):
            raise InvalidNiftiError("NIfTI-2 is not supported; save the scan as NIfTI-1")
        if not raw.startswith(struct.pack(f"{order}i", _HEADER_BYTES)):
            continue
        if len(raw) < _HEADER_BYTES:
            raise EOFError
        if raw.endswith(b"n+1\0"):
            return order
    raise InvalidNiftiError("not a NIfTI file; expected the content of a .nii.gz or .nii file")
