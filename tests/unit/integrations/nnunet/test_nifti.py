"""A NIfTI file reaches nnU-Net's reader only if it is one complete volume within the limits."""

from __future__ import annotations

import gzip
import math
import struct
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.integrations.nnunet.nifti import InvalidNiftiError, check_nifti, has_finite_voxels
from support.nnunet.volumes import HEADER_BYTES, encode_header

LIMIT = 1000
FILE = encode_header((5, 4, 3)) + bytes(range(120))


def patch(offset: int, layout: str, value: float) -> bytes:
    content = bytearray(FILE)
    struct.pack_into(layout, content, offset, value)
    return bytes(content)


@pytest.mark.parametrize("order", "<>")
@pytest.mark.parametrize("size", [(5, 4), (5, 4, 3), (5, 4, 3, 1), (10, 10, 10)])
def test_complete_volume_is_accepted(size: tuple[int, ...], order: str) -> None:
    content = encode_header(size, "f4", order=order) + bytes(4 * math.prod(size))
    assert check_nifti(content, LIMIT).size == size[:3]
    assert check_nifti(gzip.compress(content), LIMIT).total_bytes == len(content)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        pytest.param(b"\xff\xd8\xff" + bytes(400), "not a NIfTI file", id="photo"),
        pytest.param(FILE.replace(b"n+1", b"ni1"), "not a NIfTI file", id="header of a pair"),
        pytest.param(patch(0, "<i", 540), "NIfTI-2", id="version"),
        pytest.param(encode_header((5, 4, 3, 2)) + bytes(240), "2 channels", id="channels"),
        pytest.param(encode_header((32767, 32767, 32767)), "maxVoxels", id="oversized"),
        pytest.param(patch(40, "<h", 9), "dim", id="rank"),
        pytest.param(patch(42, "<h", -5), "dim", id="negative size"),
        pytest.param(patch(70, "<h", 128), "datatype", id="RGB"),
        pytest.param(patch(80, "<f", 0), "pixdim", id="no spacing"),
        pytest.param(patch(108, "<f", math.nan), "vox_offset", id="offset"),
        pytest.param(gzip.compress(FILE)[:-8] + bytes(8), "damaged", id="checksum"),
        pytest.param(gzip.compress(FILE + bytes(2**25), 1), "far longer", id="bomb"),
    ],
)
def test_bad_file_is_rejected_with_its_cause(content: bytes, message: str) -> None:
    with pytest.raises(InvalidNiftiError, match=message):
        check_nifti(content, LIMIT)


@pytest.mark.parametrize("encode", [bytes, gzip.compress], ids=["nii", "nii.gz"])
@pytest.mark.parametrize("dtype", ["<f4", ">f4", "<f8", ">f8"])
@pytest.mark.parametrize(("index", "value"), [(0, math.nan), (-1, math.nan), (1000, math.inf), (-1, -math.inf)])
def test_one_voxel_that_is_not_finite_is_found(index: int, value: float, dtype: str, encode: Callable) -> None:
    size = (65, 64, 64)  # more than one chunk
    raw_header = encode_header(size, dtype[1:], order=dtype[0])
    voxels = np.zeros(math.prod(size), dtype)
    finite = encode(raw_header + voxels.tobytes())
    header = check_nifti(finite, voxels.size)
    assert has_finite_voxels(finite, header)

    voxels[index] = value
    assert not has_finite_voxels(encode(raw_header + voxels.tobytes()), header)


def test_bytes_that_are_not_float_voxels_may_look_like_nan() -> None:
    nan_bytes = b"\xff" * 16
    integers = encode_header((4, 2), "i2") + nan_bytes
    assert has_finite_voxels(integers, check_nifti(integers, LIMIT))

    raw_header = bytearray(encode_header((4, 2), "f4"))
    struct.pack_into("<f", raw_header, 108, HEADER_BYTES + len(nan_bytes))
    padded = bytes(raw_header) + nan_bytes + bytes(32) + nan_bytes
    assert has_finite_voxels(padded, check_nifti(padded, LIMIT))


def test_every_truncation_is_rejected() -> None:
    compressed = gzip.compress(FILE)
    cuts = [FILE[:length] for length in range(len(FILE))]
    for content in [*cuts, *map(gzip.compress, cuts), *(compressed[:length] for length in range(len(compressed)))]:
        with pytest.raises(InvalidNiftiError):
            check_nifti(content, LIMIT)


@settings(deadline=None)
@given(st.dictionaries(st.integers(40, 112), st.integers(0, 255), max_size=4))
def test_damaged_header_is_rejected_or_within_the_file(changes: dict[int, int]) -> None:
    content = bytearray(FILE)
    for offset, value in changes.items():
        content[offset] = value
    with suppress(InvalidNiftiError):
        header = check_nifti(bytes(content), LIMIT)
        assert HEADER_BYTES - 4 + math.prod(header.size) <= header.total_bytes <= len(content)
