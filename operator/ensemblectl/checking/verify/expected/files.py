"""Reads `--expected` in every form that `predict --save` writes: rows, a table of boxes, or a file for each item."""

from __future__ import annotations

import glob
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from ensemble_runtime.config import OutputKind
from ensemble_runtime.config.outputs import BOX_COLUMNS
from ensemble_runtime.errors import DataError
from ensemblectl.checking.verify.expected.comparison import Array, MissingResultError, collect_outputs
from ensemblectl.checking.verify.rows import Arrays, SelectedRows, take_rows
from ensemblectl.clients.gateway.files import to_object_array
from ensemblectl.clients.gateway.server import ServedModel
from ensemblectl.data.annotations import read_mask
from ensemblectl.data.file_layout import Item
from ensemblectl.data.files import TABLE_SUFFIXES, TextFormat, read_bytes, read_rows, unescape_formula
from ensemblectl.data.images import ImageFolder
from ensemblectl.data.items import list_table_items
from ensemblectl.data.readers.values import fill_gaps
from ensemblectl.data.result_files import TABLE_NAME, list_large_outputs
from ensemblectl.util.messages import format_names, note

ItemResult = Mapping[str, Array | bytes]
"""The outputs of one item, without a batch axis."""

_FILE_COLUMNS = ("file", "filename")
"""`predict --save` writes the first, which `np.savez` does not accept as a name."""
_BOX_FIELDS = ("x1", "y1", "x2", "y2", "score", "class")


def read_expected(file: Path, server: ServedModel, rows: SelectedRows, text_format: TextFormat) -> Arrays:
    """Return the columns or arrays of a file, for the selected rows.

    Raises:
        DataError: The file is unreadable, or its rows are not those of `--data`.
    """
    texts = {*_FILE_COLUMNS, *(name.casefold() for name, spec in server.outputs.items() if spec.text)}
    columns = read_rows(file, text_format, lambda name: name.casefold() in texts)
    assert not isinstance(columns, ImageFolder)
    arrays = {name: fill_gaps(values) for name, values in columns.items()}
    if file.suffix.lower() in (".csv", ".tsv"):
        arrays = {name: _decode_cells(values, is_text=name.casefold() in texts) for name, values in arrays.items()}
    detections = [name for name, spec in server.outputs.items() if spec.kind is OutputKind.DETECTION]
    if detections and arrays.keys() >= {"row", *_BOX_FIELDS}:
        return {name: _collect_boxes(arrays, name, rows) for name in detections}
    return take_rows(arrays, locate_rows(arrays, rows))


def _decode_cells(values: Array, *, is_text: bool) -> Array:
    """Undo what a CSV file needs: the quote before a formula, and JSON lists for rows that differ in shape."""
    if values.dtype.kind not in "OU" or values.ndim != 1:
        return values
    cells = values.tolist()
    if is_text:
        return to_object_array(unescape_formula(str(cell)) for cell in cells)
    if all(str(cell).startswith("[") for cell in cells):
        with suppress(ValueError, TypeError):
            return to_object_array(np.array(json.loads(cell), np.float64) for cell in cells)
    return values


def _list_row_names(rows: SelectedRows) -> list[str]:
    """Return the names that `predict` gives the selected rows. Those of a table are named by their number."""
    return [item.name for item in rows.items] or [rows.names.get(row, str(row)) for row in rows.indices.tolist()]


def locate_rows(arrays: Arrays, rows: SelectedRows) -> Array:
    """Return where the user's predictions hold each selected row: by a column of file names, or else in order."""
    column = next((name for name in _FILE_COLUMNS if name in arrays), None)
    if column is not None:
        positions = {str(name): position for position, name in enumerate(arrays[column])}
        names = _list_row_names(rows)
        missing = [name for name in names if name not in positions]
        if not missing:
            return np.array([positions[name] for name in names], np.intp)
        if rows.items and not rows.is_table:
            message = f"--expected: `{column}` lacks {format_names(missing)}; list the names relative to --data"
            raise MissingResultError(message, names.index(missing[0]))
    _require_row_count(arrays, rows.total)
    return rows.indices


def _require_row_count(arrays: Arrays, total: int) -> None:
    counts = {len(values) if values.ndim else 0 for values in arrays.values()}
    if counts != {total}:
        found = " and ".join(f"{count:,}" for count in sorted(counts)) or "0"
        raise DataError(f"--expected: got {found} rows, expected one for each of the {total:,} rows of --data")


def _collect_boxes(table: Arrays, output: str, rows: SelectedRows) -> Array:
    """Return the padded boxes of each selected row, from a table with a line for each box."""
    boxes = np.column_stack([table[field] for field in _BOX_FIELDS]).astype(np.float64)
    is_of_output = table["output"] == output if "output" in table else np.ones(len(boxes), bool)
    owners = table["file" if "file" in table else "row"].astype(str)
    names = _list_row_names(rows) if "file" in table else rows.indices.astype(str)
    by_row = [boxes[is_of_output & (owners == name)] for name in names]
    padded = np.zeros((len(by_row), max(1, *map(len, by_row)), BOX_COLUMNS))
    for position, own in enumerate(by_row):
        padded[position, : len(own)] = own
    return padded


def read_item_results(
    path: Path, server: ServedModel, rows: SelectedRows, text_format: TextFormat
) -> Iterator[ItemResult]:
    """Yield the user's result for each selected row, from a file of rows, a folder, or the file of the only item.

    Raises:
        DataError: A result is missing or unreadable.
    """
    items = rows.items or list_table_items(rows.inputs, server, rows.indices.tolist())
    large = list_large_outputs(server, (), are_items_files=bool(rows.items), is_table=not rows.names)
    if is_item_file(path, rows) and large:
        yield {large[0]: _read_result(path, large[0], server)}
        return
    folders: dict[str, Path] = {}
    if path.is_dir():
        if not large:
            raise DataError(f"--expected: {path} is a folder, but '{server.model}' returns no file for each item")
        folders = _find_result_folders(path, large)
        outputs = _read_table(path / TABLE_NAME, large, server, rows, text_format)
    else:
        outputs = _read_table(path, (), server, rows, text_format)
    for position, item in enumerate(items):
        result: dict[str, Array | bytes] = {name: np.asarray(values[position]) for name, values in outputs.items()}
        for name, folder in folders.items():
            result[name] = _read_result(_find_result_file(folder, item, position), name, server)
        yield result


def _read_table(
    file: Path, in_files: Sequence[str], server: ServedModel, rows: SelectedRows, text_format: TextFormat
) -> Arrays:
    """Return the outputs in a table, if it exists. For those `in_files`, it has only paths."""
    names = [name for name in server.default_outputs if name not in in_files]
    if not names or not file.is_file():
        return {}
    columns = read_expected(file, server, rows, text_format)
    columns = {name: values for name, values in columns.items() if name not in in_files}
    return collect_outputs(columns, names, server.outputs, note)


def is_item_file(path: Path, rows: SelectedRows) -> bool:
    """Return whether a path can only be the result of the single item in `--data`, and not a file of rows."""
    holds_rows = path.suffix.lower() in (*TABLE_SUFFIXES, ".npz")
    return rows.total == 1 and path.is_file() and not holds_rows


def _find_result_folders(root: Path, outputs: Sequence[str]) -> dict[str, Path]:
    """The files of the first output are in the folder itself, and those of each other in a subfolder."""
    folders = {name: root / name for name in outputs[1:] if (root / name).is_dir()}
    return {outputs[0]: root, **folders}


def _find_result_file(folder: Path, item: Item, position: int) -> Path:
    name = Path(item.stem).name
    files = [file for file in folder.glob(f"{glob.escape(item.stem)}.*") if file.stem == name]
    if len(files) != 1:
        message = f"--expected: got {len(files)} files for {item.name} in {folder}, expected one {item.stem}.*"
        raise MissingResultError(message, position)
    return files[0]


def _read_result(file: Path, output: str, server: ServedModel) -> Array | bytes:
    return read_bytes(file) if output in server.file_outputs else read_mask(file, "--expected")
