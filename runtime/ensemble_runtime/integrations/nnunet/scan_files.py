"""Checks the files of an item, and passes them to nnU-Net's reader and writer through a temporary folder."""

from __future__ import annotations

import io
import math
import re
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import numpy as np
import SimpleITK

from ensemble_runtime.integrations.nnunet.formats import IMAGE_ENDINGS, NIFTI_ENDINGS, check_self_contained
from ensemble_runtime.integrations.nnunet.headers import ScanHeader, is_truncated, read_header
from ensemble_runtime.integrations.nnunet.nifti import (
    check_nifti,
    check_nifti_header,
    format_size,
    has_finite_voxels,
    is_compressed,
)
from ensemble_runtime.integrations.nnunet.options import NnUNetOptions
from ensemble_runtime.integrations.nnunet.schema import MASK
from ensemble_runtime.programs.transforms.base import Array, InvalidItemError, Tensors
from ensemble_runtime.programs.transforms.item_warnings import warn_about_item

Properties = dict[str, Any]
"""nnU-Net's record of a scan: its geometry, and how it was cropped and resampled."""

NOT_FINITE = (
    "got NaN or infinite voxels, expected finite ones; replace them, for example with the intensity of the background"
)
_NNUNET_WARNING = "WARNING! "
_TEMPORARY_FOLDER = re.compile(re.escape(tempfile.gettempdir()) + r"/scan-\w+/")
_CAPTURE_LOCK = threading.Lock()
"""Standard output and ITK's logger belong to the whole process."""


class ScanFiles:
    """The files of one model's scans and masks."""

    def __init__(self, reader: Any, options: NnUNetOptions, channels: int) -> None:
        """`reader` is an instance of one of nnU-Net's `formats.READER_ENDINGS`."""
        self._reader = reader
        self._ending = options.file_ending
        self._is_nifti = options.file_ending in NIFTI_ENDINGS
        self._max_voxels = options.max_voxels
        self._channels_per_file = channels if options.channels_in_one_file else 1

    def read_header(self, item: Tensors) -> ScanHeader:
        """Return the size and spacing of a scan, without decoding its voxels.

        Raises:
            InvalidItemError: A header is invalid, or the files do not fit together.
        """
        with self._store_files(item) as paths:
            return self._read_headers(paths)

    def read_voxels(self, item: Tensors) -> tuple[Array, Properties]:
        """Return the voxels in the shape (channels, z, y, x), and log the reader's warnings.

        Raises:
            InvalidItemError: A file is invalid, or the files do not fit together.
        """
        with self._store_files(item) as paths:
            for name, path in paths.items():
                self._check_voxels(name, item[name], path)
            self._read_headers(paths)
            with _capture_reader() as warnings:
                voxels, properties = self._reader.read_images(list(map(str, paths.values())))
        for warning in warnings:
            warn_about_item(warning)
        return voxels, properties

    def write_mask(self, voxels: Array, properties: Properties) -> Array:
        """Return the bytes of a file with the geometry of the scan."""
        with tempfile.TemporaryDirectory(prefix="mask-") as folder:
            path = Path(folder, MASK + self._ending)
            self._reader.write_seg(voxels, str(path), properties)
            return np.fromfile(path, np.uint8)

    @contextmanager
    def _store_files(self, item: Tensors) -> Iterator[dict[str, Path]]:
        """Yield the path of each input, once it is safe for a library to read its header."""
        with tempfile.TemporaryDirectory(prefix="scan-") as folder:
            yield {name: self._store_file(name, values.tobytes(), Path(folder)) for name, values in item.items()}

    def _store_file(self, name: str, content: bytes, folder: Path) -> Path:
        ending: str = self._ending
        with _reject_input(name):
            if self._is_nifti:
                check_nifti_header(content, self._max_voxels)
                ending = ".nii.gz" if is_compressed(content) else ".nii"
            else:
                check_self_contained(content, ending)
        path = folder / (name + ending)
        path.write_bytes(content)
        return path

    def _read_headers(self, paths: Mapping[str, Path]) -> ScanHeader:
        with _capture_reader():  # `read_images` repeats the warnings
            headers = {name: read_header(path, type(self._reader).__name__) for name, path in paths.items()}
        for name, header in headers.items():
            with _reject_input(name):
                self._check_header(header)
        if len({header.size for header in headers.values()}) > 1:
            listed = ", ".join(f"{format_size(header.size[::-1])} in {name}" for name, header in headers.items())
            raise InvalidItemError(f"got {listed}, expected one size; resample the channels to one grid")
        return next(iter(headers.values()))

    def _check_header(self, header: ScanHeader) -> None:
        if header.channels != self._channels_per_file:
            remedy = "send each channel as its own file"
            if self._ending in IMAGE_ENDINGS:
                remedy = "convert the image, or correct the option `channelsInOneFile`"
            raise ValueError(
                f"got {header.channels} channels in one file, expected {self._channels_per_file}; {remedy}"
            )
        if math.prod(header.size) > self._max_voxels:
            size = format_size(header.size[::-1])
            raise ValueError(f"got {size} voxels, expected at most {self._max_voxels:,}; raise `maxVoxels`")
        if not all(0 < step < math.inf for step in header.spacing):
            raise ValueError(f"spacing: got {list(header.spacing[::-1])}, expected positive numbers")

    def _check_voxels(self, name: str, values: Array, path: Path) -> None:
        """Reject the damaged files that ITK would read without an error."""
        if not self._is_nifti:
            with _capture_reader():
                has_all_voxels = not is_truncated(path)
            if not has_all_voxels:
                raise InvalidItemError(f"{name}: the file is truncated; copy or send it again")
            return
        content = values.tobytes()
        with _reject_input(name):
            header = check_nifti(content, self._max_voxels)
        # SimpleITK reads such voxels as 0, which is water in a CT scan, and the mask would look plausible.
        if not has_finite_voxels(content, header):
            raise InvalidItemError(f"{name}: {NOT_FINITE}")


@contextmanager
def _reject_input(name: str) -> Iterator[None]:
    """Raise a `ValueError` as an `InvalidItemError` that names the input."""
    try:
        yield
    except ValueError as error:
        raise InvalidItemError(f"{name}: {error}") from error


class _ItkWarnings(SimpleITK.LoggerBase):  # type: ignore[misc]
    """Collects the warnings that ITK would print. The untyped base class dictates the name of the method."""

    def __init__(self, warnings: list[str]) -> None:
        super().__init__()
        self._warnings = warnings

    def DisplayText(self, text: str) -> None:  # noqa: N802
        self._warnings.append(_summarize_message(text))

    DisplayWarningText = DisplayErrorText = DisplayGenericOutputText = DisplayDebugText = DisplayText


@contextmanager
def _capture_reader() -> Iterator[list[str]]:
    """Yield a list that has the readers' warnings after the block. They would print them with temporary paths.

    Raises:
        InvalidItemError: The block has raised an error.
    """
    warnings: list[str] = []
    itk_logger = _ItkWarnings(warnings)
    with _CAPTURE_LOCK, redirect_stdout(io.StringIO()) as printed:
        previous_logger = itk_logger.SetAsGlobalITKLogger()
        try:
            yield warnings
        except MemoryError:
            raise
        except Exception as error:  # the readers raise arbitrary exceptions
            # For channels that differ, nnU-Net raises an error without a message.
            cause = _summarize_message(str(error)) or "the channels differ in spacing or orientation"
            raise InvalidItemError(f"nnU-Net cannot read the scan: {cause}") from error
        finally:
            previous_logger.SetAsGlobalITKLogger()
    for line in printed.getvalue().splitlines():
        if line.startswith(_NNUNET_WARNING):
            warnings.append(f"{line.removeprefix(_NNUNET_WARNING)} Check that the channels are aligned.")


def _summarize_message(text: str) -> str:
    """Return the last line of a library's message, which has the cause, without the temporary folder."""
    return _TEMPORARY_FOLDER.sub("", text.strip().rpartition("\n")[2])[:300]
