"""Reads rows from data files, image folders and standard input, and writes outputs in the same formats."""

from __future__ import annotations

import csv
import json
import math
import re
import sys
import unicodedata
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any
from zipfile import BadZipFile

from ensemble_operator.cli.data.images import ImageFolder, list_images
from ensemble_operator.cli.output import note, to_json
from ensemble_runtime.config import Datatype
from ensemble_runtime.util.tables import (
    Cell,
    DataError,
    TextColumns,
    decode_text,
    no_text_columns,
    parse_column,
    read_table,
    to_text_array,
)

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Arrays = Mapping[str, NDArray[Any]]
    Columns = dict[str, NDArray[Any]]


_WRAPPER_KEYS = ("instances", "dataframe_records", "dataframe_split")
"""Keys under which TensorFlow Serving and MLflow requests hold their rows."""

_FORMULA = re.compile(r"[\t\r]|\s*(?![+-]\d+(\.\d+)?\Z)[=+@-]")
"""Matches the start of a text that a spreadsheet would evaluate; a signed number is harmless."""

TABLE_SUFFIXES = (".csv", ".tsv", ".parquet", ".pq", ".json", ".jsonl", ".ndjson")
"""The formats of `save_outputs` that hold named columns."""
STDIN = Path("-")
FORMATS = {
    ".npy": "npy",
    ".npz": "npz",
    ".json": "json",
    **dict.fromkeys((".jsonl", ".ndjson"), "lines"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".csv", ".tsv", ".tab", ".txt"), "table"),
}
UNSUPPORTED = {
    **dict.fromkeys((".xlsx", ".xls", ".ods"), "workbooks are not supported; save the sheet as CSV"),
    **dict.fromkeys((".pkl", ".pickle"), "pickle files are never loaded; save the rows as .npz, .parquet or .csv"),
    **dict.fromkeys((".gz", ".zip"), "the file is compressed; extract it first"),
}


def read_json(text: str, source: str, is_text: TextColumns = no_text_columns) -> Columns:
    """Parse a JSON document into arrays by input or column name; a single unnamed array has the name ``""``.

    Raises:
        DataError: The text is not JSON, or has none of the supported layouts.
    """
    return extract_arrays(_parse_json(text, source), source, is_text)


def extract_arrays(value: Any, source: str, is_text: TextColumns) -> Columns:
    """Convert a parsed document into arrays, reporting a malformed layout as a `DataError`."""
    try:
        return _from_any_layout(value, source, is_text)
    except (AttributeError, LookupError, TypeError, ValueError, RecursionError) as error:
        raise DataError(f"{source}: unsupported JSON layout: {error}") from error


def _parse_json(text: str, source: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise DataError(f"{source}: not JSON: {error}") from error
    except RecursionError as error:
        raise DataError(f"{source}: the JSON is nested too deeply") from error


def _from_any_layout(value: Any, source: str, is_text: TextColumns) -> Columns:
    def convert(columns: Mapping[str, Any]) -> Columns:
        return {name: _to_array(rows, f"{source}: '{name}'", is_text(name)) for name, rows in columns.items()}

    if _is_records(value):
        return convert(_transpose_records(value))
    if isinstance(value, list):
        return {"": _to_array(value, source, is_text(""))}
    if not isinstance(value, dict) or not value:
        raise DataError(f"{source}: expected a list of rows, or a mapping from inputs or columns to lists")
    for name in _WRAPPER_KEYS:
        if value.keys() <= {name, "signature_name", "params"} and name in value:
            return _from_any_layout(value[name], source, is_text)
    if _is_records(value.get("inputs")):
        return {str(tensor.get("name")): _from_request_tensor(tensor, source) for tensor in value["inputs"]}
    rows, names = value.get("data"), value.get("columns")
    if isinstance(rows, list) and (isinstance(names, list) or "schema" in value):  # pandas' `split` and `table`
        if names is None:
            return _from_any_layout(rows, source, is_text) if rows else {}
        if any(not isinstance(row, list) or len(row) != len(names) for row in rows):
            raise DataError(f"{source}: every row of `data` must have {len(names)} values, one for each of `columns`")
        return convert({str(name): [row[i] for row in rows] for i, name in enumerate(names)})
    return convert(_flatten_nested(value, source) if _is_records(list(value.values())) else value)


def _is_records(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(row, dict) for row in value)


def _transpose_records(rows: Collection[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Convert records into columns; an absent key is a missing value."""
    return {name: [row.get(name) for row in rows] for name in dict.fromkeys(name for row in rows for name in row)}


def _from_request_tensor(tensor: Mapping[str, Any], source: str) -> NDArray[Any]:
    """Convert an input tensor of an Open Inference Protocol request."""
    import numpy as np

    name = tensor.get("name")
    try:
        if tensor["datatype"] == Datatype.BYTES:
            return _to_array(tensor["data"], f"{source}: '{name}'", True).reshape(tensor["shape"])
        values = _to_array(tensor["data"], f"{source}: '{name}'")
        dtype = np.dtype(Datatype(tensor["datatype"]).numpy)
        if values.dtype.kind not in "biuf" or (values.dtype.kind == "f" and dtype.kind != "f"):
            raise DataError(f"{source}: '{name}': its data is not {tensor['datatype']}")
        return values.reshape(tensor["shape"]).astype(values.dtype if dtype.kind in "iu" else dtype)
    except (KeyError, TypeError, ValueError) as error:
        raise DataError(f"{source}: invalid request input '{name}': {error!r}") from error


def _flatten_nested(value: Mapping[str, Mapping[str, Any]], source: str) -> dict[str, list[Any]]:
    """Convert the pandas orients `columns` (the default) and `index`; the numeric keys identify the rows."""
    inner = {key for column in value.values() for key in column}
    outer_counts, inner_counts = (all(key.isdecimal() for key in keys) for keys in (value.keys(), inner))
    if outer_counts == inner_counts:
        raise DataError(f"{source}: cannot distinguish rows from columns; save the file with orient='records'")
    if outer_counts:
        return _transpose_records(value.values())
    rows = next(iter(value.values()))
    return {name: [column.get(row) for row in rows] for name, column in value.items()}


def _to_array(values: Any, source: str, text: bool = False) -> NDArray[Any]:
    """Convert nested lists into an array, with NaN for null; with `text`, keep the values as strings.

    Raises:
        DataError: The lists are ragged or contain objects.
    """
    import numpy as np

    if text and isinstance(values, list):
        return to_text_array(values)
    if isinstance(values, list) and any(isinstance(value, str) for value in values):
        return parse_column(
            [Cell("" if value is None else str(value).strip(), i) for i, value in enumerate(values)], "."
        )
    try:
        array = np.asarray(values)
        return np.asarray(values, np.float64) if array.dtype == object else array
    except (ValueError, TypeError, OverflowError) as error:
        raise DataError(f"{source}: not a numeric array: {error}") from error


def _read_parquet(raw: bytes, source: str, is_text: TextColumns) -> Columns:
    arrow, parquet = import_pyarrow()
    try:
        table = parquet.read_table(BytesIO(raw))
    except (arrow.ArrowException, OSError) as error:
        raise DataError(f"{source}: not Parquet: {error}") from error
    return from_arrow(table, source, is_text)


def from_arrow(table: Any, source: str, is_text: TextColumns) -> Columns:
    """Convert the columns of an Arrow table or record batch; lists become further axes, and null becomes NaN."""
    return {
        name: _from_arrow_column(column, f"{source}: '{name}'", is_text(name))
        for name, column in zip(table.column_names, table.columns, strict=True)
        if not name.startswith("__index_level_")  # the pandas index
    }


def _from_arrow_column(column: Any, source: str, text: bool) -> NDArray[Any]:
    import pyarrow.compute

    kinds, kind = pyarrow.types, column.type
    if not text and (kinds.is_integer(kind) or kinds.is_floating(kind) or kinds.is_boolean(kind)):
        array: NDArray[Any] = column.to_numpy(zero_copy_only=False)
        return array.astype(float) if array.dtype == object else array  # booleans with nulls
    if not text and (kinds.is_list(kind) or kinds.is_large_list(kind) or kinds.is_fixed_size_list(kind)):
        lengths = pyarrow.compute.list_value_length(column).unique().to_pylist()
        if len(lengths) == 1 and lengths[0]:
            values = _from_arrow_column(pyarrow.compute.list_flatten(column), source, text)
            return values.reshape(len(column), lengths[0], *values.shape[1:])
    return _to_array(column.to_pylist(), source, text)


def _write_parquet(file: Path, arrays: Arrays, names: Sequence[str]) -> None:
    """Write one column per output, as lists if a row has several values."""
    arrow, parquet = import_pyarrow()
    columns: dict[str, Any] = {"file": list(names)} if names else {}
    for name, values in arrays.items():
        if values.ndim > 2 or hasattr(values, "mask"):
            columns[name] = values.tolist()
        else:  # arrays keep their dtype
            columns[name] = values if values.ndim == 1 else list(values)
    parquet.write_table(arrow.table(columns), str(file))


def import_pyarrow() -> tuple[Any, Any]:
    """Return the modules `pyarrow` and `pyarrow.parquet`."""
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError as error:
        raise DataError("Parquet requires pyarrow; pip install 'ensemblectl[data]'") from error
    return pyarrow, pyarrow.parquet


@dataclass(frozen=True)
class TextFormat:
    """The user's overrides for parsing a text file."""

    encoding: str | None = None
    decimal: str | None = None


@dataclass(frozen=True)
class RawFile:
    """The unparsed content of a data file."""

    file: Path
    source: str
    """The file's name in messages."""
    raw: bytes = b""
    """Empty for a folder."""


def read_rows(
    file: Path, text_format: TextFormat = TextFormat(), is_text: TextColumns = no_text_columns
) -> Arrays | ImageFolder:
    """Read and parse a data file; see `read_raw` and `parse_rows`."""
    return parse_rows(read_raw(file), text_format, is_text)


def read_raw(file: Path) -> RawFile:
    """Read a file, or standard input for ``-``. A folder is not read until it is parsed.

    Raises:
        DataError: The file is unreadable or has an unsupported format.
    """
    source = "standard input" if file == STDIN else str(file)
    if file.is_dir():
        return RawFile(file, source)
    if (reason := UNSUPPORTED.get(file.suffix.lower())) is not None:
        raise DataError(f"{source}: {reason}")
    try:
        return RawFile(file, source, sys.stdin.buffer.read() if file == STDIN else file.read_bytes())
    except OSError as error:
        raise DataError(f"{source}: {error.strerror or error}") from error


def parse_rows(content: RawFile, text_format: TextFormat, is_text: TextColumns) -> Arrays | ImageFolder:
    """Parse a file into arrays by input or column name; a single unnamed array has the name ``""``.

    Args:
        content: The file. Without a known suffix, the format is detected from the content.
        text_format: The user's overrides for text files.
        is_text: Selects the columns to keep as text.

    Raises:
        DataError: The content is malformed or ambiguous; the message says how to resolve the ambiguity.
    """
    file, source, raw = content.file, content.source, content.raw
    if file.is_dir():
        return list_images(file)
    kind = FORMATS.get(file.suffix.lower()) or detect_binary_format(raw)
    if kind in ("npy", "npz"):
        return read_numpy(raw, source, kind)
    if kind == "parquet":
        return _read_parquet(raw, source, is_text)
    text = decode_text(raw, source, text_format.encoding)
    if kind == "table" or (kind is None and not text.lstrip().startswith(("{", "["))):
        return read_table(text, source, text_format.decimal, is_text, note)
    if not is_json_lines(text, kind):
        return read_json(text, source, is_text)
    rows = [_parse_json(line, f"{source}: line {i}") for i, line in enumerate(text.splitlines(), 1) if line.strip()]
    return extract_arrays(rows, source, is_text)


def detect_binary_format(raw: bytes) -> str | None:
    """Detect a binary format by its magic bytes."""
    magic = {b"\x93NUMPY": "npy", b"PK\x03\x04": "npz", b"PAR1": "parquet"}
    return next((kind for prefix, kind in magic.items() if raw.startswith(prefix)), None)


def is_json_lines(text: str, kind: str | None) -> bool:
    """Detect JSON Lines from the content, because exporters mix up .json and .jsonl."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    if not lines or lines[0].startswith("[{"):
        return False
    is_complete = lines[0][0] + lines[0][-1] in ("{}", "[]")
    return is_complete and (kind == "lines" or (len(lines) > 1 and lines[1][0] == lines[0][0]))


def read_numpy(raw: bytes, source: str, kind: str) -> Arrays:
    """Parse a .npy or .npz file, without pickle."""
    import numpy as np

    try:
        loaded = np.load(BytesIO(raw), allow_pickle=False)
        return {"": loaded} if isinstance(loaded, np.ndarray) else {name: loaded[name] for name in loaded.files}
    except (OSError, ValueError, EOFError, BadZipFile) as error:
        if "Object arrays" in str(error):  # typically a pandas string column
            raise DataError(f"{source}: object arrays are never loaded; save text with array.astype(str)") from error
        raise DataError(f"{source}: not a valid .{kind} file: {error}") from error


def save_outputs(file: Path, arrays: Arrays, names: Sequence[str] = ()) -> None:
    """Write outputs in the format of the file's suffix: .csv, .tsv, .parquet, .json, .jsonl, .npy, or else .npz.

    Args:
        file: The destination.
        arrays: The outputs, batch axis first. Masked values are saved as missing where the format allows it.
        names: Optional row names, such as image file names.

    Raises:
        DataError: The file cannot be written, or its format cannot hold all outputs.
    """
    import numpy as np

    try:
        match file.suffix.lower():
            case ".csv" | ".tsv":
                _write_table(file, arrays, names, "\t" if file.suffix.lower() == ".tsv" else ",")
            case ".parquet" | ".pq":
                _write_parquet(file, arrays, names)
            case ".json":
                labels = {"file": list(names)} if names else {}
                file.write_text(to_json(labels | {name: values.tolist() for name, values in arrays.items()}) + "\n")
            case ".jsonl" | ".ndjson":
                with file.open("w") as lines:
                    lines.writelines(to_json(row) + "\n" for row in _to_records(arrays, names))
            case ".npy":
                if len(arrays) != 1:
                    raise DataError(f"{file}: .npy holds one array, but the outputs are {', '.join(arrays)}; use .npz")
                np.save(file, np.asarray(next(iter(arrays.values()))), allow_pickle=False)
            case _:
                np.savez(file, allow_pickle=False, **{name: np.asarray(x) for name, x in arrays.items()})
    except OSError as error:
        raise DataError(f"{file}: {error.strerror or error}") from error


def _to_records(arrays: Arrays, names: Sequence[str]) -> Iterator[dict[str, Any]]:
    for i in range(len(next(iter(arrays.values())))):
        yield ({"file": names[i]} if names else {}) | {
            name: values[i : i + 1].tolist()[0] for name, values in arrays.items()
        }


def _write_table(file: Path, arrays: Arrays, names: Sequence[str], delimiter: str) -> None:
    """Write one column per value, named `y`, or `y_0`, `y_1` ... if a row has several. Masked values stay empty."""
    import numpy as np

    columns: list[list[str]] = [["file", *names]] if names else []
    texts = set(range(len(columns)))
    for name, values in arrays.items():
        size = math.prod(values.shape[1:])
        flat = np.ma.filled(values.reshape(len(values), size).astype(str), "")
        for i, index in enumerate(product(*map(range, values.shape[1:]))):
            if values.dtype.kind not in "biuf":
                texts.add(len(columns))
            columns.append([name if size == 1 else f"{name}_{'_'.join(map(str, index))}", *flat[:, i].tolist()])
    escaped = 0
    for i, column in enumerate(columns):
        for row in range(len(column) if i in texts else 1):
            if _FORMULA.match(unicodedata.normalize("NFKC", column[row])):
                column[row], escaped = f"'{column[row]}", escaped + 1
    with file.open("w", newline="", encoding="utf-8") as opened:
        # The csv module quotes a carriage return only if it is part of the line terminator.
        has_returns = any("\r" in cell for i in texts for cell in columns[i])
        quoting: Any = csv.QUOTE_ALL if has_returns else csv.QUOTE_MINIMAL
        csv.writer(opened, delimiter=delimiter, lineterminator="\n", quoting=quoting).writerows(
            zip(*columns, strict=True)
        )
    if escaped:
        note(
            f"{file}: prefixed {escaped} cells with ' so that spreadsheets do not run them as formulas; other formats "
            "keep the text"
        )
