"""The single-file formats of nnU-Net's readers, and the checks of an untrusted file before a library opens it.

NRRD and MetaImage headers can name another file that holds the voxels, which would be a file of the server.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True)
class ScanFormat:
    """A format of scans and masks."""

    name: str
    media_type: str
    signature: bytes | None = None
    """A regular expression for the start of a file. `nifti` recognizes its own files."""


FORMATS: Mapping[str, ScanFormat] = {
    ".nii.gz": ScanFormat("NIfTI", "application/gzip"),
    ".nii": ScanFormat("NIfTI", "application/octet-stream"),
    ".nrrd": ScanFormat("NRRD", "application/x-nrrd", rb"NRRD000\d"),
    ".mha": ScanFormat("MetaImage", "application/x-metaimage", rb"([ -~]*\r?\n){0,32}NDims\s*="),
    ".gipl": ScanFormat("GIPL", "application/x-gipl", rb"(?s).{252}(\xef\xff\xe9\xb0|\x2a\xe3\x89\xb8)"),
    ".png": ScanFormat("PNG", "image/png", rb"\x89PNG"),
    ".bmp": ScanFormat("BMP", "image/bmp", rb"BM"),
    ".tif": ScanFormat("TIFF", "image/tiff", rb"II[*+]\x00|MM\x00[*+]"),
}
"""By file ending."""
NIFTI_ENDINGS = (".nii.gz", ".nii")
IMAGE_ENDINGS = (".png", ".bmp", ".tif")
"""The formats of 2-D images without a spacing. One file can hold the channels of a color image."""

_ITK_ENDINGS = (*NIFTI_ENDINGS, ".nrrd", ".mha", ".gipl")
READER_ENDINGS: Mapping[str, tuple[str, ...]] = {
    "SimpleITKIO": _ITK_ENDINGS,
    "SimpleITKIOWithReorient": _ITK_ENDINGS,
    "NibabelIO": NIFTI_ENDINGS,
    "NibabelIOWithReorient": NIFTI_ENDINGS,
    "NaturalImage2DIO": IMAGE_ENDINGS,
}
"""By nnU-Net's reader. `Tiff3DIO` is missing, because it reads the spacing from a second file."""

_MAX_HEADER_BYTES = 2**24
_NRRD_HEADER_END = re.compile(rb"\n\r?\n")
_NRRD_DATA_FILE = re.compile(rb"[\r\n][ \t]*data ?file[ \t]*:", re.IGNORECASE)
_METAIMAGE_DATA_FILE = b"ElementDataFile"
_METAIMAGE_LOCAL_DATA = re.compile(rb"\nElementDataFile *= *(LOCAL|Local|local)\r?\n")


def list_input_endings(file_ending: str) -> tuple[str, ...]:
    """Return the endings of the scans that a model accepts, given that of its masks."""
    return NIFTI_ENDINGS if file_ending in NIFTI_ENDINGS else (file_ending,)


def detect_ending(content: bytes) -> str | None:
    """Return the ending of a file's format. It is None for NIfTI, and for an unknown format."""
    return next((ending for ending in FORMATS if _has_signature(content, ending)), None)


def check_self_contained(content: bytes, ending: str) -> None:
    """Check that a file has a format other than NIfTI, and that it refers to no other file.

    Raises:
        ValueError: It does not.
    """
    if not _has_signature(content, ending):
        raise ValueError(f"not a {FORMATS[ending].name} file; expected the content of a {ending} file")
    if ending == ".nrrd":
        end = _NRRD_HEADER_END.search(content, 0, _MAX_HEADER_BYTES)
        if end is None or _NRRD_DATA_FILE.search(content, 0, end.start()):
            raise ValueError("got a header without voxels, expected both in one file; save the scan as .nrrd")
    if ending == ".mha":
        find_metaimage_voxels(content)


def find_metaimage_voxels(content: bytes) -> int:
    """Return the position of the voxels in a MetaImage file.

    Raises:
        ValueError: The file does not hold them itself.
    """
    end = _METAIMAGE_LOCAL_DATA.search(content, 0, _MAX_HEADER_BYTES)
    if end is None or content.count(_METAIMAGE_DATA_FILE) != 1:
        raise ValueError("got a header without voxels, expected both in one file; save the scan as .mha")
    return end.end()


def _has_signature(content: bytes, ending: str) -> bool:
    signature = FORMATS[ending].signature
    return signature is not None and re.match(signature, content) is not None
