"""Turns a table's column of paths into the files of an input. Only clients do this: a server never opens a path.

It takes two steps. When a table is read, `attach_folder` records where each path came from, without any I/O.
`convert_table` later finds the files of the rows that are about to be sent, so that a missing file fails only its row.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from ensemble_runtime.data.tables.table_schema import TableSchema
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.filesystems import resolve_filesystem
from ensemblectl.clients.gateway.files import FileValue, to_object_array
from ensemblectl.clients.gateway.inference import is_ragged
from ensemblectl.clients.gateway.server import TensorMetadata
from ensemblectl.data.listing import find_file

Arrays = Mapping[str, NDArray[Any]]


@dataclass(frozen=True, slots=True)
class Folder:
    """The folder of a table."""

    path: str
    filesystem: Any = None
    """The fsspec file system of a listed table. Default: the local one."""


@dataclass(frozen=True, slots=True)
class _PathCell:
    text: str
    folder: Folder


def attach_folder(columns: Arrays, path_columns: Sequence[str], folder: Folder) -> dict[str, NDArray[Any]]:
    """Return the columns of a table with its folder in each path, since the rows of several tables may be joined."""
    attached = dict(columns)
    for name in path_columns:
        cells = []
        for cell in columns[name].tolist():
            is_path = isinstance(cell, str) and cell != ""
            cells.append(_PathCell(cell, folder) if is_path else cell)
        attached[name] = to_object_array(cells)
    return attached


def convert_table(schema: TableSchema, inputs: Sequence[TensorMetadata], columns: Arrays) -> dict[str, NDArray[Any]]:
    """Convert the selected columns into inputs, with a `FileValue` for each path. No file is read.

    Raises:
        DataError: A value does not fit its column, or a file is missing. The message has the row.
    """
    arrays = dict(schema.to_inputs(columns))
    for tensor in inputs:
        cells = arrays[tensor.name]
        has_paths = cells.dtype.kind in "OU" and cells.ndim == 1 and not is_ragged(cells)
        if tensor.media_types and has_paths:
            files = (_find_cell_file(cell, tensor.name, row) for row, cell in enumerate(cells.tolist()))
            arrays[tensor.name] = to_object_array(files)
    return arrays


def _find_cell_file(cell: object, column: str, row: int) -> FileValue:
    if isinstance(cell, bytes):
        return cell
    if isinstance(cell, _PathCell):
        return _find_table_file(cell, column, row)
    if not isinstance(cell, str | os.PathLike):
        found = "no value" if cell is None else f"a value of type {type(cell).__name__}"
        raise DataError(f"data: column '{column}': got {found} in row {row}, expected the path of a file")
    if not os.path.isfile(cell):  # noqa: PTH113  # `Path.is_file` raises for a name that is too long
        raise _make_missing_file_error(str(cell), column, row, "the working directory")
    return Path(cell)


def _find_table_file(cell: _PathCell, column: str, row: int) -> FileValue:
    local, working_directory = resolve_filesystem(".")
    folders = [(cell.folder.filesystem or local, cell.folder.path), (local, working_directory)]
    for filesystem, folder in folders:
        file = find_file(filesystem, posixpath.join(folder, cell.text), name=cell.text)
        if file is not None:
            return file
    raise _make_missing_file_error(cell.text, column, row, "the table's folder or the working directory")


def _make_missing_file_error(path: str, column: str, row: int, start: str) -> DataError:
    return DataError(
        f"data: column '{column}': there is no file {path[:256]!r} in row {row}; "
        f"give a path that is absolute, or relative to {start}"
    )
