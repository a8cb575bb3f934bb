"""Files as the rows of an input. They are read only when their request is sent."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.data.tables.file_values import spell_name
from ensemble_runtime.errors import DataError


@runtime_checkable
class ListedFile(Protocol):
    """A file of a dataset, on a disk or in an object store."""

    @property
    def name(self) -> str:
        """Its name within the dataset."""

    @property
    def size(self) -> int:
        """Its size in bytes."""

    def read(self) -> bytes:
        """Return the content."""


@dataclass(frozen=True)
class SampledFile:
    """A `ListedFile` from a samples file."""

    name: str
    content: bytes

    @property
    def size(self) -> int:
        """Its size in bytes."""
        return len(self.content)

    def read(self) -> bytes:
        """Return the content."""
        return self.content


FileValue = bytes | Path | ListedFile


def to_object_array(values: Iterable[Any]) -> NDArray[Any]:
    """Return a one-dimensional array of files, or of arrays that may differ in shape."""
    return np.fromiter(values, object)


def holds_files(array: NDArray[Any]) -> bool:
    """Return whether each row of an array is a `FileValue`."""
    return array.dtype == object and array.ndim == 1 and all(isinstance(row, FileValue) for row in array)


def read_file(file: FileValue) -> bytes:
    """Return a file's content.

    Raises:
        EnsembleError: It cannot be read.
    """
    if isinstance(file, bytes):
        return file
    if not isinstance(file, Path):
        return file.read()
    try:
        return file.read_bytes()
    except OSError as error:
        raise DataError(f"{file}: {error.strerror}") from error


def measure_file(file: FileValue) -> int:
    """Return a file's size in bytes, or 0 if it is missing."""
    if isinstance(file, bytes):
        return len(file)
    if isinstance(file, Path):
        return file.stat().st_size if file.is_file() else 0
    return file.size


def get_upload_name(file: FileValue) -> str:
    """Return the name under which a server gets a file, without its folders. Bare content has none."""
    return "" if isinstance(file, bytes) else spell_name(file.name.rpartition("/")[2])


def name_file(file: FileValue, row: int) -> str:
    """Return the name of a file for messages."""
    if isinstance(file, bytes):
        return f"item {row}"
    return str(file) if isinstance(file, Path) else file.name
