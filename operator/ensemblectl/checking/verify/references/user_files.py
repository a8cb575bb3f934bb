"""Reads the user's file into pandas or NumPy, as a notebook would have it.

The shared reader only decodes and splits a text file, and respells its declared dates. pandas chooses the types and the
missing values. The manifest's other types and its matching of columns are under test, and play no part.
"""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable, Iterator, Sequence
from typing import IO, Any

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.pins import parse_release
from ensemble_runtime.data.tables.batches import Selection, read_columns
from ensemble_runtime.data.tables.columns import find_columns, list_columns_of_types
from ensemble_runtime.data.tables.csv.reader import CsvReader
from ensemble_runtime.data.tables.parsing import NULL_WORDS, ignore_warning, parse_column
from ensemble_runtime.errors import DataError
from ensemble_runtime.util.npz import load_numpy_file
from ensemblectl.checking.verify.commands import RowsFile
from ensemblectl.checking.verify.references.libraries.base import Array, NoReferenceError, ReferenceFailedError
from ensemblectl.checking.verify.references.libraries.rows import UserRows, make_array_rows
from ensemblectl.data.readers.json_layouts import extract_records
from ensemblectl.data.readers.json_tables import parse_json, read_line_records
from ensemblectl.data.readers.opening import open_content
from ensemblectl.data.readers.values import fill_gaps

_REMEDY = "pass a plain CSV or Parquet file"


def read_user_rows(file: RowsFile, inputs: Sequence[TensorSpec]) -> UserRows:
    """Read a file.

    Raises:
        ReferenceFailedError: pandas cannot read the file, or finds another number of rows than the server's reader.
    """
    try:
        rows = _read(file, inputs)
    except NoReferenceError:
        raise
    except DataError as error:
        raise ReferenceFailedError(str(error)) from error
    except ImportError as error:
        raise ReferenceFailedError(f"reading the data needs {error.name or error}; install it") from error
    except Exception as error:  # pandas and its parsers raise many types
        raise ReferenceFailedError(f"pandas cannot read {file.path.name} ({str(error).strip()}); {_REMEDY}") from error
    if rows.frame is not None and len(rows.frame) != file.row_count:
        raise ReferenceFailedError(
            f"pandas reads {len(rows.frame)} rows from {file.path.name}, and the server {file.row_count}; {_REMEDY}"
        )
    return rows


def _read(file: RowsFile, inputs: Sequence[TensorSpec]) -> UserRows:
    if file.path.is_dir():
        raise NoReferenceError("folders cannot be read independently of the server")
    with file.path.open("rb") as stream:
        content = open_content(stream, file.path.name, file.encoding, is_streamed=False)
        if content.kind in ("npy", "npz"):
            return _read_numpy(file, content.stream, inputs)
        import pandas

        if content.kind == "parquet":
            return UserRows(file, pandas.read_parquet(content.stream).reset_index(drop=True))
        if content.kind == "table":
            return _read_csv(file, content.lines, inputs)
        if content.kind == "lines":
            records = [record for batch in read_line_records(content.lines) for record in batch.list_records()]
        else:
            document = parse_json("".join(content.lines), file.path.name)
            records, _ = extract_records(document, file.path.name, may_be_one_record=False)
    return UserRows(file, pandas.DataFrame(records).rename(columns=str))


def _read_numpy(file: RowsFile, stream: IO[bytes], inputs: Sequence[TensorSpec]) -> UserRows:
    loaded = load_numpy_file(stream)
    arrays = {inputs[0].name: loaded} if isinstance(loaded, np.ndarray) else dict(loaded)
    return make_array_rows(file, arrays, inputs)


def _read_csv(file: RowsFile, lines: Iterator[str], inputs: Sequence[TensorSpec]) -> UserRows:
    """Have pandas choose the types and the missing values, from the table as a plain CSV file would hold it."""
    import pandas

    reader = CsvReader(lines, file.path.name, file.decimal, ignore_warning, is_streamed=False)
    names = list(reader.names)
    dates = find_columns(list_columns_of_types(inputs, "Date", "Timestamp"), names)
    is_any = set(names).__contains__
    as_texts = Selection(
        names,
        is_text=is_any,
        is_typed=is_any,
        literal_values=dict.fromkeys(names, tuple(NULL_WORDS)),
        is_date=set(dates.values()).__contains__,
    )
    raw_cells = pandas.DataFrame(read_columns(reader, as_texts)).astype(object)
    raw_cells = raw_cells.where(raw_cells.notna(), np.nan)
    cells = raw_cells.mask(raw_cells.isin(NULL_WORDS))
    plain = io.StringIO(cells.to_csv(index=False, quoting=csv.QUOTE_ALL), newline="")
    # pandas 3.1 parses all floats exactly, and deprecates the option.
    float_precision = "round_trip" if parse_release(pandas.__version__) < (3, 1) else None
    frame = pandas.read_csv(plain, float_precision=float_precision, low_memory=False).set_axis(names, axis=1)

    for name, numbers in _parse_localized_numbers(frame, cells, file.decimal).items():
        frame[name] = numbers
    return UserRows(file, frame, cells, raw_cells=raw_cells)


def _parse_localized_numbers(frame: Any, cells: Any, decimal: str | None) -> dict[str, Array]:
    """Return the columns with decimal commas or thousands separators, which pandas reads only with options."""

    def parse(names: Iterable[str], mark: str) -> dict[str, Array]:
        columns = {}
        for name in names:
            # For pandas, a cell of spaces is text and not a missing value.
            texts = [text.strip() or text for text in cells[name].fillna("")]
            columns[name] = parse_column(texts, mark)
        return {name: fill_gaps(values) for name, values in columns.items() if values.dtype.kind in "iuf"}

    texts = frame.select_dtypes(exclude=["number", "bool"]).columns
    with_points = parse(texts, ".")
    with_commas = parse(texts, ",")
    if decimal == "." or (decimal is None and with_commas.keys() <= with_points.keys()):
        return with_points
    with_commas = parse(frame.columns, ",")
    needs_points = frame.select_dtypes("float").columns.difference(list(with_commas)).size > 0
    # A column that no model reads may have the other mark.
    if decimal is None and needs_points:
        return {name: values for name, values in with_commas.items() if name in texts} | with_points
    return with_points | with_commas
